"""A site reads whatever a round writes, although an update's header has a lower limit."""

import json

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.patch_files import rebuild
from support.patch_kit import BASE, STATE, patch_spec
from support.real_models import kimi_k2
from support.round_kit import OUTPUT, PREFIX, make_round, run
from support.stepped_series import model_key, update_key
from support.sweeps import soak

from gradsharding._coordinator.planning.outputs.output_header import padded
from gradsharding._site.model_files.compressing import DeltaRules, encode_delta
from gradsharding._site.model_files.locating import locate, read_header
from gradsharding._site.transport.objects.receiving import Source
from gradsharding._site.transport.objects.shard_layout import read_stored_header
from gradsharding._site.transport.sources.content import FileContent, check_update
from gradsharding._site.transport.sources.shards import OpenFiles, open_shards
from gradsharding._tools.verification.verify import verify
from gradsharding.client import load
from gradsharding.errors import UpdateError
from gradsharding.formats import HEADER_LIMIT, MODEL_HEADER_LIMIT, safetensors
from gradsharding.formats.json_text import MAX_BRACKETS
from gradsharding.formats.metadata.patch import PatchTarget, describe
from gradsharding.formats.names import INDEX_NAME

TENSORS = [("w", "F32", (2,))]
DATA = np.array([1, 2], np.float32).tobytes()
LONG = HEADER_LIMIT + 8


def model_file(header_length):
    return padded(safetensors.write_packed(TENSORS, {}), header_length) + DATA


def test_patch_with_a_long_header_applies_to_a_model_with_a_long_header(tmp_path):
    model = model_file(LONG)
    (tmp_path / "base").write_bytes(model[:LONG] + bytes(len(DATA)))
    metadata = describe(PatchTarget("base", "etag", model[:LONG]))
    (tmp_path / "patch").write_bytes(safetensors.write_packed(TENSORS, metadata) + DATA)
    assert rebuild(tmp_path / "base", tmp_path / "patch", tmp_path / "new").read_bytes() == model


def test_site_rejects_a_header_that_no_round_writes(tmp_path):
    path = tmp_path / "model.safetensors"
    with path.open("wb") as file:
        file.write(MODEL_HEADER_LIMIT.to_bytes(8, "little"))
        file.truncate(2 * MODEL_HEADER_LIMIT)
    with pytest.raises(UpdateError, match=str(MODEL_HEADER_LIMIT)):
        locate(path)


def test_model_with_a_long_header_can_be_loaded_and_sharded_but_is_no_update(tmp_path):
    path = tmp_path / "model.safetensors"
    path.write_bytes(model_file(LONG))
    assert load(path)["w"].tobytes() == DATA
    source = Source(path.name, path.stat().st_size, "etag", ())
    assert len(read_stored_header(source, path)) == LONG
    with FileContent(path) as content, pytest.raises(UpdateError, match=str(HEADER_LIMIT)):
        check_update(content, path.name, 1, weighted=True)


def test_split_model_with_long_headers_can_be_read(tmp_path):
    name = "model-00001-of-00001.safetensors"
    (tmp_path / name).write_bytes(model_file(LONG))
    (tmp_path / INDEX_NAME).write_text(json.dumps({"weight_map": {"w": name}}))
    assert load(tmp_path)["w"].tobytes() == DATA
    with OpenFiles() as opened:
        (file,), _ = open_shards(tmp_path / INDEX_NAME, opened)
    assert file.header.data_start == LONG


def test_site_of_a_series_trains_a_model_with_a_long_header(compressed, tmp_path):
    series = compressed()
    body = series.bucket.get(model_key(0))
    length = safetensors.header_length(body, len(body), HEADER_LIMIT)
    series.bucket.put(model_key(0), padded(body[:length], LONG) + body[length:])
    series.publish()
    with series.client() as client:
        done = client.download(tmp_path / "model.safetensors")
        client.upload(done.path, num_examples=1)
    assert series.bucket.stat(update_key(1)) is not None


def test_only_a_header_beyond_an_updates_may_have_more_brackets():
    """The patch of 130,000 tensors has that many, most of them in its metadata."""
    header = safetensors.write_packed(TENSORS, {"note": "[" * MAX_BRACKETS})

    def parse(length):
        return safetensors.parse(padded(header, length), length + len(DATA))

    assert parse(20 << 20).tensors
    with pytest.raises(UpdateError, match="too many"):
        parse(HEADER_LIMIT)


@pytest.mark.parametrize(
    ("count", "prefix"),
    [(9000, 150 * "model."), soak(70_000, "base_model.language_model.")],
    ids=["long-names", "kimi"],
)
@pytest.mark.slow
def test_round_writes_long_headers_that_sites_and_the_next_round_read(tmp_path, count, prefix):
    """The prefix of the names makes up for the digits that small shapes lack."""
    names = [prefix + name for name, _ in kimi_k2().layout.tensors[:count]]
    shapes = {name: (4096 if number % 100 == 0 else 2,) for number, name in enumerate(names)}
    header = safetensors.write_packed([(name, "F32", shapes[name]) for name in names], {})
    elements = sum(length for (length,) in shapes.values())
    base = tmp_path / "base.safetensors"
    trained = tmp_path / "trained.safetensors"
    patch = tmp_path / "patch"
    base.write_bytes(header + np.zeros(elements, np.float32).tobytes())
    trained.write_bytes(header + np.ones(elements, np.float32).tobytes())
    delta = encode_delta(trained, base, DeltaRules("int8"), metadata={"num_examples": "1"})
    update = b"".join(delta.chunks)
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        bucket.put(BASE, base.read_bytes())
        for site in ("a", "b"):
            bucket.put(f"{PREFIX}{site}.safetensors", update)
        first = patch_spec("FedAvgM", function_memoryMiB=512)
        second = patch_spec(
            "FedAvgM",
            aggregation={"base": {"key": OUTPUT}, "state": {"prefix": STATE}},
            output_key="second.safetensors",
            output_statePrefix="state/2/",
            function_memoryMiB=512,
        )
        for wanted in (first, second):
            round_ = make_round(bucket, wanted.output.key[:3], wait=False, spec=wanted)
            finished = run(round_, InlinePlatform(bucket.origin))
            assert finished.succeeded, finished
            patch.write_bytes(bucket.get(wanted.output.patch_key))
            assert read_header(patch, safetensors).data_start > HEADER_LIMIT
            assert rebuild(base, patch, base).read_bytes() == bucket.get(wanted.output.key)
        assert verify(bucket, bucket, second.output.key).difference is None
