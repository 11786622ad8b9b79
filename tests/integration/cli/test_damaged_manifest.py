"""Whatever happens to a manifest or an outcome, its readers succeed or report an error."""

import json
import random
import shutil
from contextlib import suppress
from itertools import islice, product

import numpy as np
import pytest
from support.mutations import VALUES, mutated, paths
from support.round_kit import OUTPUT, PREFIX, tensors, upload, upload_checkpoint
from support.stepped_series import HOUR, POINTER, SteppedSeries, model_key, noise

from gradsharding._coordinator.rounds.results import unusable_updates
from gradsharding._shared.documents.manifest import Manifest, parse_outcome
from gradsharding._shared.documents.shapes import DocumentError
from gradsharding._shared.documents.urls import Read
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding._tools.session.resources import read_round
from gradsharding.api.pointer import Pointer
from gradsharding.client import UrlSet, download
from gradsharding.errors import GradsShardingError

BROKEN = (b"\xff", b"[" * 100_000, b'{"outcome": "Succeeded"}')

pytestmark = pytest.mark.filterwarnings("ignore::gradsharding.errors.ModelWarning")


@pytest.fixture(params=[8, pytest.param(None, id="all", marks=pytest.mark.soak)])
def damage(request, bucket):
    """Return a function that stores one damaged version of a document after another.

    All versions that the parser rejects look the same to readers, so only ``BROKEN`` stands for
    them. The others are drawn in a seeded order, up to the limit in the parameter.
    """

    def is_accepted(parse, body):
        with suppress(DocumentError):
            return bool(parse(body))
        return False

    def versions(key, parse=Manifest.from_json):
        body, draw = bucket.get(key), random.Random(0)
        changes = list(product(paths(json.loads(body)), VALUES))
        draw.shuffle(changes)
        damaged = (((path, str(one)[:20]), mutated(body, path, one)) for path, one in changes)
        accepted = (one for one in damaged if is_accepted(parse, one[1]))
        for label, version in (
            *((one[:30], one) for one in BROKEN),
            *islice(accepted, request.param),
        ):
            bucket.put(key, version)
            yield label

    return versions


@pytest.fixture
def survives(command):
    """Run a command, and require a result or a reported error."""

    def run(label, *arguments):
        status, _, err = command(*arguments, "--debug")
        assert status in (0, 3, 4), (label, err[-1500:])

    return run


def series_file(series):
    file = series.folder / "series.yaml"
    file.write_text(json.dumps(series.resource))
    return str(file)


def test_series_survives_any_damaged_field(bucket, damage, survives, tmp_path):
    series = SteppedSeries(bucket, tmp_path, method="FedAvgM", clipping={"maxNorm": 1})
    series.close()
    series.train(series.client(), noise(1), metrics={"loss": 0.5})
    before = shutil.copytree(series.state, tmp_path / "before")
    series.close()
    file, page = series_file(series), str(tmp_path / "report.html")
    model, urls = bucket.get(model_key(2)), series.urls()
    series.urls = lambda *_: urls  # signing takes longer than the readers
    for label in damage(f"{model_key(2)}.manifest.json"):
        series.publish()
        shutil.rmtree(series.state)
        shutil.copytree(before, series.state)
        with suppress(GradsShardingError):
            series.download(series.client())
        survives(label, "report", file, "--html", page)
        survives(label, "verify", file, "--round", "2")
    assert bucket.get(model_key(2)) == model


def test_split_round_survives_any_damaged_field(
    bucket, command, damage, survives, round_file, tmp_path
):
    for i in range(5):
        upload_checkpoint(bucket, str(i), tensors(i, 100))
    bucket.put(f"{PREFIX}broken.safetensors", b"broken")
    key = f"{OUTPUT}.index.json"
    method = {"method": "Krum", "weighting": "Uniform", "byzantine": 1}
    file = round_file(
        aggregation=method,
        updates_minCount=5,
        updates_maxCount=5,
        output_key=key,
        output_split="AsUpdates",
    )
    assert command("run", file, "--no-wait")[0] == 0
    keys = [info.key for info in bucket.list(key.partition("/")[0])]
    reads = tuple(Read(bucket.name, one, bucket.presign_get(one, None, HOUR)) for one in keys)
    store = UrlAccess(UrlSet("a", 1 << 40, None, None, reads, ()), bucket.name)
    for label in damage(f"{key}.manifest.json"):
        with suppress(GradsShardingError):
            download(store, key, tmp_path / "model")
        survives(label, "report", file, "--html", str(tmp_path / "report.html"))
        survives(label, "verify", file)
        survives(label, "run", file, "--no-wait")


def test_failed_round_survives_any_damaged_field(
    bucket, command, damage, survives, round_file, tmp_path
):
    for i in range(3):
        upload(bucket, f"{i}.safetensors", {"w": np.full(4, i or np.nan, "f4")})
    file = round_file(aggregation_invalidUpdatePolicy="Fail")
    assert command("run", file, "--no-wait")[0] == 3
    [key] = [info.key for info in bucket.list(OUTPUT) if info.key.endswith("outcome.json")]
    for label in damage(key, parse_outcome):
        survives(label, "report", file, "--html", str(tmp_path / "report.html"))
        assert len(unusable_updates(bucket, read_round(file))) <= 1


def test_damaged_manifest_is_named_and_nothing_is_lost(bucket, command, tmp_path):
    series = SteppedSeries(bucket, tmp_path)
    series.close()
    key, file = f"{model_key(1)}.manifest.json", series_file(series)
    bucket.put(key, mutated(bucket.get(key), ("parts", 0, "sha256"), None))
    series.publish()
    assert Pointer.from_json(bucket.get(POINTER), POINTER).model.sha256 is None
    assert series.download(series.client()).checked != "sha256"
    status, out, _ = command("verify", file, "--round", "1", "--json")
    assert (status, json.loads(out)["reason"]) == (3, "ManifestUnreadable")
    assert "parts[0].sha256" in json.loads(out)["message"]
    [warning] = json.loads(command("report", file, "--json")[1])["warnings"]
    assert key in warning
    assert "parts[0].sha256" in warning


def test_round_with_damaged_manifest_keeps_its_output(bucket, command, round_file):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    assert command("run", round_file(), "--no-wait")[0] == 0
    key, model = f"{OUTPUT}.manifest.json", bucket.get(OUTPUT)
    bucket.put(key, mutated(bucket.get(key), ("participants",), "7"))
    result = json.loads(command("run", round_file(), "--no-wait", "--json")[1])
    assert result["reason"] == "OutputExists"
    assert "participants must be a list" in result["message"]
    assert bucket.get(OUTPUT) == model
