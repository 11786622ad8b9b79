"""A federation checks an update against the round's model, and agrees with the round."""

import asyncio
import json
import os
import sys
from dataclasses import replace
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy
from support.encoded_updates import ENCODING, encoded_update
from support.memory_store import MemoryStore
from support.pointer_schema import check_pointer
from support.pointers import write_pointer
from support.round_kit import keys_under, make_round
from support.series_kit import POINTER, series

from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._shared.documents.urls import ObjectLocation, Read, UpdateUrls
from gradsharding._site.federation.model_check import check_against_model, read_model_header
from gradsharding._site.joining.command.trainer_output import TrainerOutput
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import parse_series
from gradsharding.cli import main
from gradsharding.client import AsyncFederation, Federation, UrlAccess, UrlSet, upload
from gradsharding.errors import ModelWarning, ResourceError, UpdateError
from gradsharding.formats.model_config import config_mark

MODEL, KEY = "digits/0.safetensors", "digits/1/updates/a.safetensors"
W, B = np.ones((2, 3), np.float32), np.ones(2, np.float32)
DELTAS = {"gradsharding.content": "Deltas"}
ADAPTER_CONFIG = "digits/adapter_config.json"
HOUR = timedelta(hours=1)


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        bucket.put(MODEL, safetensors.numpy.save({"w": W, "b": B}))
        yield bucket


def start(bucket, method, has_rules=True, compression=None, **updates):
    """Publish the first round of a series, and return its spec."""
    document = series()
    template = document["spec"]["template"]
    template["updates"] |= updates
    if method == "FedAvg":
        template["aggregation"] = {}
        del template["output"]["statePrefix"]
    if compression:
        document["spec"]["compression"] = compression
    parsed = parse_series(document)
    spec = parsed.round(1, None)
    write_pointer(bucket, parsed, SeriesState.COLLECTING, 1, None, 9.0, spec if has_rules else None)
    check_pointer(json.loads(bucket.get(POINTER)))
    return spec


def urls(bucket, readable=(POINTER, MODEL, KEY)):
    reads = tuple(Read(bucket.name, key, bucket.presign_get(key, None, HOUR)) for key in readable)
    update = UpdateUrls(1, bucket.name, KEY, bucket.presign_put(KEY, HOUR), None)
    return UrlSet("a", 1 << 40, ObjectLocation(bucket.name, POINTER), None, reads, (update,))


@pytest.fixture
def saved(tmp_path):
    def save(tensors, metadata=None):
        file = tmp_path / "saved.safetensors"
        safetensors.numpy.save_file(tensors, file, {"num_examples": "7"} | (metadata or {}))
        return file

    return save


def verdict(bucket, spec):
    """Return the round's rejection, or "" if it accepts the update."""
    return make_round(bucket, "uid", spec=spec).reconcile(Calls()).rejection


@pytest.mark.parametrize(
    ("method", "updates", "tensors", "metadata", "keyword"),
    [
        ("FedAdam", {}, {"w": W}, {}, "missing.*'b'"),
        ("FedAdam", {}, {"w": W.astype(np.int16), "b": B}, {}, "I16"),
        ("FedAdam", {}, {"w": W, "b": B}, DELTAS, "Deltas"),
        ("FedAdam", {"tensors": {"include": ["w"]}}, {"b": B}, {}, "matches no tensor"),
        ("FedAvg", {}, {"loss": B}, {}, "shares no tensor"),
        ("FedAvg", {}, {"w": W, "b": B}, DELTAS, "Deltas"),
        ("FedAvg", {"maxNumExamples": 5}, {"w": W, "b": B}, {}, "maxNumExamples"),
    ],
)
def test_rejection_has_the_reason_of_the_round(
    bucket, saved, method, updates, tensors, metadata, keyword
):
    spec, file = start(bucket, method, **updates), saved(tensors, metadata)
    with pytest.raises(UpdateError, match=keyword) as raised:
        Federation(urls=urls(bucket)).upload(file)
    assert keys_under(bucket, "digits/1/") == []
    bucket.put(KEY, file.read_bytes())
    assert str(raised.value).partition(": ")[2] in verdict(bucket, spec)


def test_copy_of_the_model_needs_the_sites_own_number(bucket, tmp_path):
    totals = {"gradsharding.plan": "round-0", "gradsharding.num_examples": "400"}
    file = tmp_path / "downloaded.safetensors"
    safetensors.numpy.save_file({"w": W, "b": B}, file, totals)
    bucket.put(MODEL, file.read_bytes())
    spec = start(bucket, "FedAdam")
    with pytest.raises(UpdateError, match="total of all sites"):
        Federation(urls=urls(bucket)).upload(file)
    Federation(urls=urls(bucket)).upload(file, num_examples=400)
    assert verdict(bucket, spec) == ""


def lora(alpha):
    return json.dumps({"peft_type": "LORA", "lora_alpha": alpha}).encode()


def start_with_config(bucket, marked, stored=None):
    """Give the model a marked meaning, and optionally an adapter's config next to it."""
    bucket.put(MODEL, safetensors.numpy.save({"w": W, "b": B}, config_mark(marked)))
    parsed = series()
    if stored is not None:
        bucket.put(ADAPTER_CONFIG, stored)
        parsed["spec"]["template"]["output"]["configFrom"] = "digits/"
    parsed = parse_series(parsed)
    spec = parsed.round(1, None)
    write_pointer(bucket, parsed, SeriesState.COLLECTING, 1, None, 9.0, spec)
    return spec, Federation(urls=urls(bucket, (POINTER, MODEL, KEY, ADAPTER_CONFIG)))


@pytest.mark.parametrize(
    ("marked", "stored"), [({"lora_alpha": 8}, None), ({}, lora(8)), ({"lora_alpha": 32}, lora(8))]
)
def test_other_config_is_refused_as_the_round_would(bucket, saved, marked, stored):
    spec, federation = start_with_config(bucket, marked, stored)
    file = saved({"w": W, "b": B}, config_mark({"lora_alpha": 32}))
    with pytest.raises(UpdateError, match="'lora_alpha' is 32 instead of 8"):
        federation.upload(file)
    assert keys_under(bucket, "digits/1/") == []
    bucket.put(KEY, file.read_bytes())
    assert "'lora_alpha' is 32 instead of 8" in verdict(bucket, spec)


def test_corrected_config_counts_at_once(bucket, saved):
    spec, federation = start_with_config(bucket, {"lora_alpha": 8}, lora(8))
    file = saved({"w": W, "b": B}, config_mark({"lora_alpha": 32}))
    with pytest.raises(UpdateError):
        federation.upload(file)
    bucket.put(ADAPTER_CONFIG, lora(32))
    assert (federation.upload(file).warnings, verdict(bucket, spec)) == ((), "")


def test_other_head_only_warns(bucket, saved):
    spec, federation = start_with_config(bucket, {"id2label": {"0": "cat", "1": "dog"}})
    file = saved({"w": W, "b": B}, config_mark({"id2label": {"0": "good", "1": "bad"}}))
    with pytest.warns(ModelWarning, match="id2label"):
        federation.upload(file)
    assert verdict(bucket, spec) == ""


def test_float_dtypes_may_differ_from_the_base(bucket, saved):
    spec = start(bucket, "FedAdam")
    sent = Federation(urls=urls(bucket)).upload(saved({"w": W.astype("f2"), "b": B.astype("f8")}))
    assert (sent.warnings, verdict(bucket, spec)) == ((), "")


LARGE = {
    "w": np.ones((2, 300), "f4"),
    "l.qweight": np.ones(4, "i4"),
    "l.scales": np.ones(256, "f4"),
}


@pytest.mark.parametrize(
    ("changed", "encodings", "metadata", "keyword"),
    [
        ({}, {"w": "int4"}, DELTAS, None),
        ({"w": np.ones((300, 2), "f4")}, {"w": "int8"}, DELTAS, "transposed.*'w'"),
        ({}, {"l.scales": "int8"}, DELTAS, "'l.scales'.*cannot be encoded"),
        ({"l.scales": np.ones(256, "f2")}, {"w": "int8"}, DELTAS, "F16.*'l.scales'"),
        ({}, {"w": "bf16"}, {}, "not marked as Deltas"),
        ({}, {"w": "int8"}, {}, "is not Deltas"),
        ({}, {"w": "int8"}, DELTAS | {ENCODING: '{"version":2}'}, "version 2"),
        ({}, {"w": "int8"}, DELTAS | {"gradsharding.patch": "{}"}, "patch"),
    ],
)
def test_encoded_update_gets_the_verdict_of_the_round(
    bucket, tmp_path, changed, encodings, metadata, keyword
):
    bucket.put(MODEL, safetensors.numpy.save(LARGE))
    spec, file = start(bucket, "FedAvg", compression="Int8"), tmp_path / "a.safetensors"
    file.write_bytes(encoded_update(LARGE | changed, encodings, metadata))
    access, pointer = (
        UrlAccess(urls(bucket), bucket.name),
        Pointer.from_json(bucket.get(POINTER), POINTER),
    )
    model = read_model_header(access, pointer.model)
    check = partial(
        check_against_model, pointer=pointer, model=model, num_examples=None, has_names=True
    )
    if keyword is None:
        assert upload(file, access, KEY, metrics={"loss": 1}, check=check).warnings == ()
        assert (b"loss" in bucket.get(KEY), verdict(bucket, spec)) == (True, "")
        return
    with pytest.raises(UpdateError, match=keyword) as raised:
        upload(file, access, KEY, check=check)
    assert keys_under(bucket, "digits/1/") == []
    bucket.put(KEY, file.read_bytes())
    assert str(raised.value).rpartition("reject the update: ")[2] in verdict(bucket, spec)


def test_deltas_may_follow_a_mean_of_deltas(bucket, saved):
    bucket.put(MODEL, safetensors.numpy.save({"w": W, "b": B}, DELTAS))
    spec = start(bucket, "FedAvg")
    assert Federation(urls=urls(bucket)).upload(saved({"w": W, "b": B}, DELTAS)).warnings == ()
    assert (bucket.stat(KEY) is not None, verdict(bucket, spec)) == (True, "")


def test_unselected_tensors_are_not_compared(bucket, saved):
    spec = start(bucket, "FedAdam", tensors={"exclude": ["b", "extra"]})
    assert Federation(urls=urls(bucket)).upload(saved({"w": W, "extra": B})).warnings == ()
    assert (bucket.stat(KEY) is not None, verdict(bucket, spec)) == (True, "")


def test_update_that_lacks_most_of_the_model_is_not_uploaded(bucket, saved):
    spec = start(bucket, "FedAvg")
    with pytest.raises(UpdateError, match=r"lacks 1 of 2 tensors.*'w'") as raised:
        Federation(urls=urls(bucket)).upload(file := saved({"b": B}))
    assert bucket.stat(KEY) is None
    bucket.put(KEY, file.read_bytes())
    assert str(raised.value).rpartition("reject the update: ")[2] in verdict(bucket, spec)


def test_rejection_names_the_copy_of_a_tied_tensor(bucket, saved):
    bucket.put(MODEL, safetensors.numpy.save({"wte.weight": W}))
    start(bucket, "FedAdam")
    federation = Federation(urls=urls(bucket))
    with pytest.raises(UpdateError, match=r"'lm_head\.weight'.* tied "):
        federation.upload(saved({"wte.weight": W, "lm_head.weight": W}))
    assert bucket.stat(KEY) is None
    assert federation.upload(saved({"wte.weight": W})).warnings == ()


def test_difference_that_the_round_accepts_warns(bucket):
    spec = start(bucket, "FedAvg")
    with pytest.warns(ModelWarning, match="missing.*'b'"):
        sent = asyncio.run(AsyncFederation(urls=urls(bucket)).upload({"w": W}, num_examples=3))
    assert [warning.code for warning in sent.warnings] == ["ModelMismatch"]
    assert (bucket.stat(KEY).etag, verdict(bucket, spec)) == (sent.etag, "")


@pytest.mark.parametrize(
    ("has_rules", "readable"), [(False, (POINTER, MODEL, KEY)), (True, (POINTER, KEY))]
)
def test_uncertain_rejection_only_warns(bucket, saved, has_rules, readable):
    start(bucket, "FedAdam", has_rules)
    with pytest.warns(ModelWarning, match="Deltas"):
        Federation(urls=urls(bucket, readable)).upload(saved({"w": W, "b": B}, DELTAS))
    assert bucket.stat(KEY) is not None


def test_rules_that_exceed_the_size_limit_are_rejected(bucket):
    patterns = [f"{n}{'ä' * 190}" for n in range(100)]
    with pytest.raises(ResourceError, match=r"^spec\.template\.updates\.tensors "):
        start(bucket, "FedAdam", tensors={"include": patterns})


def test_join_converts_and_warns(bucket, tmp_path, capsys):
    start(bucket, "FedAvg")
    finished = replace(Pointer.from_json(bucket.get(POINTER), POINTER), state=SeriesState.FINISHED)
    uploads = []

    def finish_after_upload(_operation, key):
        if key == POINTER and not uploads and bucket.stat(KEY) is not None:
            uploads.append(KEY)
            bucket.put(POINTER, finished.to_json())

    bucket.store.before = finish_after_upload
    (tmp_path / "a.json").write_text(json.dumps(urls(bucket).to_document()))
    (tmp_path / "train.py").write_text(
        "import os, numpy\n"
        "numpy.savez(os.environ['GRADSHARDING_UPDATE'], w=numpy.full((2, 3), 5, 'float32'))"
    )
    status = main(
        ["join", "--urls", str(tmp_path / "a.json"), "--dir", str(tmp_path), "--num-examples", "4",
         "--exec", f"{sys.executable} {tmp_path / 'train.py'}"]
    )  # fmt: skip
    err = capsys.readouterr().err
    assert (status, err.count("warning"), "'b'" in err) == (0, 1, True), err
    assert (safetensors.numpy.load(bucket.get(KEY))["w"] == 5).all()


def test_trainer_output_is_named_by_format(tmp_path):
    path, earlier = tmp_path / "update.safetensors", tmp_path / "update.pt"
    earlier.write_bytes(b"the user's own file")
    output = TrainerOutput(path)
    assert output.written() == []
    with path.open("wb") as file:
        np.savez(file, w=W)
    assert output.written() == [tmp_path / "update.safetensors.npz"]
    output = TrainerOutput(path)
    earlier.write_bytes(b"a new checkpoint")
    assert output.written() == [earlier]


def test_overwritten_trainer_output_is_found_without_ctime(tmp_path):
    class PathWithCreationTime(type(tmp_path)):
        """Reports a constant ctime, as Windows does for a file that is overwritten."""

        def stat(self, **options):
            state = super().stat(**options)
            fields = {name: getattr(state, name) for name in dir(state) if name.startswith("st_")}
            return SimpleNamespace(**fields | {"st_ctime_ns": 0})

    checkpoint = tmp_path / "update.pt"
    checkpoint.write_bytes(b"round 1")
    os.utime(checkpoint, (1e9, 1e9))
    output = TrainerOutput(PathWithCreationTime(tmp_path / "update.safetensors"))
    assert output.written() == []
    checkpoint.write_bytes(b"round 2")
    assert output.written() == [checkpoint]
