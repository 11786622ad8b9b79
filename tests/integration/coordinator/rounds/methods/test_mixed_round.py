"""Run whole rounds whose updates have mixed dtypes and encodings."""

import numpy as np
import pytest
import safetensors as library
from support import round_kit as kit
from support.encoded_updates import (
    BF16,
    DELTAS,
    blocks_of,
    decoded,
    encoded_checkpoint,
    encoded_update,
    packed,
)
from support.small_updates import put

from gradsharding._tools.verification.verify import verify
from gradsharding.errors.reason import Reason
from gradsharding.formats.metadata import patch

BASE = {"key": "base.safetensors"}
ON_BASE = {"aggregation_base": BASE, "updates_content": "Deltas"}
ENCODINGS = ["int8", None, "int4", "bf16", "int8"]


def filled(value, dtype="f4", marks=DELTAS):
    return encoded_update({"w": np.full(300, value, dtype)}, metadata=marks)


def put_all(bucket, *bodies):
    put(bucket, {f"{number}.safetensors": body for number, body in enumerate(bodies)})


def run(bucket, platform, tuning=kit.SMALL, uid="uid-1", **changes):
    spec = kit.spec(**changes)
    return kit.run(kit.make_round(bucket, uid, spec=spec, wait=False, tuning=tuning), platform)


def output(bucket, key=kit.OUTPUT):
    """Return the dtype and the bytes of each tensor."""
    tensors = library.deserialize(bucket.get(key))
    return {name: (one["dtype"], bytes(one["data"])) for name, one in tensors}


def assert_filled(bucket, dtype, name, value):
    assert output(bucket) == {"w": (name, np.full(300, value, dtype).tobytes())}


def excluded(bucket):
    rows = kit.document(bucket)["excluded"]
    return {row["key"].removeprefix(kit.PREFIX): row["reason"] for row in rows}


def warning_codes(bucket):
    return [row["code"] for row in kit.document(bucket).get("warnings", [])]


def test_f32_and_bf16_average_to_f32(bucket, platform):
    put_all(bucket, filled(1, marks={}), filled(2, marks={}), filled(6, BF16, {}))
    assert run(bucket, platform).succeeded
    assert_filled(bucket, "f4", "F32", 3)


def test_verify_accepts_another_dtype_in_an_empty_tensor(bucket, platform):
    tensors = [{"w": np.ones(4, "f4"), "empty": np.ones(0, dtype)} for dtype in ("f4", "f4", "f2")]
    put_all(bucket, *map(encoded_update, tensors))
    assert run(bucket, platform, updates_maxCount=3).succeeded
    assert verify(bucket, bucket, kit.OUTPUT, lambda *_: None).difference is None


def test_wide_update_is_rounded_only_after_averaging(bucket, platform):
    # Rounded to F16 first, the last update would be 1.0 and the mean a tie that rounds down.
    put_all(bucket, *(filled(1 + 2**-10 * n, "f2") for n in (0, 1, 1)), filled(1 + 2**-12, "f8"))
    assert run(bucket, platform).succeeded
    assert_filled(bucket, "f2", "F16", 1 + 2**-10)


@pytest.mark.parametrize("method", ["FedAvg", "FedMedian", "FedAvgM"])
def test_f32_base_keeps_small_bf16_steps(bucket, platform, method):
    bucket.put(BASE["key"], filled(1, marks={}))
    put_all(bucket, *[filled(0.003, BF16)] * 3)
    state = {"output_statePrefix": "state/"} if method == "FedAvgM" else {}
    assert run(
        bucket,
        platform,
        aggregation_method=method,
        aggregation_weighting="Uniform",
        **ON_BASE,
        **state,
    ).succeeded
    assert_filled(bucket, "f4", "F32", 1 + float(BF16(0.003)))
    assert warning_codes(bucket) == []


@pytest.mark.parametrize("has_patch", [False, True])
def test_bf16_base_warns_unless_a_patch_keeps_the_error(bucket, platform, has_patch):
    bucket.put(BASE["key"], filled(1, BF16, {}))
    put_all(bucket, filled(0.003), filled(0.003))
    changes = {"output_patch": "Int8", "output_statePrefix": "state/"} if has_patch else {}
    assert run(bucket, platform, **ON_BASE, **changes).succeeded
    assert_filled(bucket, BF16, "BF16", 1)
    assert warning_codes(bucket) == ([] if has_patch else ["LowPrecisionBase"])


MEASURES = pytest.mark.parametrize(
    "aggregation",
    [{}, {"method": "FedMedian"}, {"method": "Krum"}, {"clipping": {"maxNorm": 1000}}],
    ids=["mean", "median", "krum", "clipping"],
)


def run_with(bucket, platform, aggregation):
    changes = {"updates_content": "Deltas", "updates_minCount": 3, "updates_maxCount": 9}
    return run(bucket, platform, aggregation={"weighting": "Uniform", **aggregation}, **changes)


@MEASURES
def test_value_that_overflows_the_output_excludes_its_update(bucket, platform, aggregation):
    values = np.full(300, 2, "f4")
    values[257] = 70_000
    put_all(bucket, *[filled(2, "f2")] * 3, encoded_update({"w": values}))
    assert run_with(bucket, platform, aggregation).succeeded
    assert_filled(bucket, "f2", "F16", 2)
    ((name, reason),) = excluded(bucket).items()
    assert name == "3.safetensors"
    assert "F16" in reason
    assert "tensor 'w' at element 257" in reason


@MEASURES
@pytest.mark.parametrize(("encoding", "scale"), [("int8", np.nan), ("int4", np.inf)])
def test_scale_that_is_not_finite_excludes_its_update(
    bucket, platform, aggregation, encoding, scale
):
    values = {"w": np.zeros(300, "f4")}
    scales, codes = blocks_of(values["w"], encoding)
    scales[1] = scale
    bad = encoded_update(values, {"w": encoding}, stored={"w": packed(scales, codes, encoding)})
    put_all(bucket, bad, *[filled(2)] * 3)
    assert run_with(bucket, platform, aggregation).succeeded
    assert_filled(bucket, "f4", "F32", 2)
    ((name, reason),) = excluded(bucket).items()
    assert name == "0.safetensors"
    assert "scale" in reason
    assert "tensor 'w' at element 256" in reason


def test_malformed_update_is_rejected_by_name(bucket, platform):
    values = {"w": np.ones(300, "f4")}
    short = encoded_update(values, {"w": "int8"}, stored={"w": np.zeros(304, "u1")})
    put_all(bucket, filled(1), short, filled(3))
    assert run(bucket, platform).succeeded
    assert_filled(bucket, "f4", "F32", 2)
    (row,) = kit.document(bucket)["rejected"]
    assert (row["key"], "U8 [304]" in row["reason"]) == (f"{kit.PREFIX}1.safetensors", True)


@pytest.mark.parametrize(
    ("key", "reason"),
    [(BASE["key"], Reason.BASE_UNUSABLE), ("before/momentum.safetensors", Reason.STATE_UNUSABLE)],
)
@pytest.mark.parametrize("kind", ["encoded update", "patch"])
def test_encoded_file_is_neither_base_nor_state(bucket, platform, key, reason, kind):
    bucket.put(BASE["key"], filled(1, marks={}))
    if kind == "patch":
        bucket.put(key, filled(1, marks=patch.describe(patch.PatchTarget("k", "e", bytes(8)))))
    else:
        bucket.put(key, encoded_update({"w": np.ones(300, "f4")}, {"w": "int8"}))
    put_all(bucket, filled(1), filled(1))
    state = {"aggregation_state": {"prefix": "before/"}, "output_statePrefix": "state/"}
    finished = run(bucket, platform, aggregation_method="FedAvgM", **ON_BASE, **state)
    assert finished.reason == reason
    assert key in finished.message
    assert kind in finished.message


def model(seed):
    random = np.random.default_rng(seed)
    return {
        "a": random.standard_normal((101, 99), "f4"),
        "steps": np.array([4]),
        "frozen": random.standard_normal(700, "f4"),
        "bias": random.standard_normal(7).astype("f2" if seed % 2 else "f4"),
        "b": random.standard_normal(12_800, "f4"),
    }


@pytest.mark.parametrize(
    ("method", "combine"),
    [("FedAvg", lambda rows: sum(rows) / 5), ("FedMedian", lambda rows: np.median(rows, axis=0))],
)
def test_result_does_not_depend_on_shards(bucket, platform, method, combine):
    """One update is shuffled, one has two files, and one tensor is copied from the base."""
    base = model(10)
    bucket.put(BASE["key"], encoded_update(base, metadata={}))
    chosen = [{"a": one, "frozen": one, "b": ENCODINGS[i - 1]} for i, one in enumerate(ENCODINGS)]
    bodies = [encoded_update(model(i), chosen[i]) for i in range(3)]
    put_all(bucket, *bodies, encoded_update(dict(reversed(model(3).items())), chosen[3]))
    tensors = list(model(4).items())
    files = encoded_checkpoint([dict(tensors[:2]), dict(tensors[2:])], chosen[4])
    put(bucket, {f"4/{name}": body for name, body in files.items()})
    expected = {
        "steps": ("I64", base["steps"].tobytes()),
        "frozen": ("F32", base["frozen"].tobytes()),
    }
    for name in ("a", "bias", "b"):
        step = combine([decoded(model(i)[name], chosen[i].get(name)) for i in range(5)])
        expected[name] = "F32", (base[name] + step).astype("f4").tobytes()
    for name, changes, tuning in kit.every_cut():
        finished = run(
            bucket,
            platform,
            tuning,
            name,
            aggregation_method=method,
            aggregation_weighting="Uniform",
            updates_tensors={"exclude": ["frozen"]},
            output_key=f"{name}.safetensors",
            **ON_BASE,
            **changes,
        )
        assert finished.succeeded, finished.message
        assert output(bucket, f"{name}.safetensors") == expected, name


def test_split_output_follows_encoded_checkpoints(bucket, platform):
    groups = [{"a": np.full(256, 7, "f4")}, {"b": np.full(256, 14, "f4")}]
    for client in "xy":
        files = encoded_checkpoint(groups, {"a": "int4", "b": "bf16"}, DELTAS | {"num_examples": 1})
        put(bucket, {f"{client}/{name}": body for name, body in files.items()})
    key = "out/model.safetensors.index.json"
    assert run(bucket, platform, output_key=key, output_split="AsUpdates").succeeded
    for number, group in enumerate(groups, 1):
        written = output(bucket, f"out/model-{number:05}-of-00002.safetensors")
        assert written == {name: ("F32", values.tobytes()) for name, values in group.items()}
