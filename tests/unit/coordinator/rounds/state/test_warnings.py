"""The warnings that follow from a round's plan."""

import numpy as np
import pytest
from support.encoded_updates import encoded_update
from support.role_models import BASE, CLIPPING, NOISE, aggregate, changes, fill
from support.round_kit import PREFIX, SMALL, spec
from support.server_step_rounds import put

from gradsharding._coordinator.rounds.state.warnings import merged, warnings_in
from gradsharding._tools.plans.preview import preview
from gradsharding.errors import ModelWarning

STATISTICS = ["*.running_mean", "*.running_var"]


def planned(bucket, **fields):
    """Return the messages of a round's warnings by code."""
    document = preview(spec(**fields), bucket, bucket, tuning=SMALL)
    return {one.code: one.message for one in warnings_in(document)}


def fill_with(bucket, tensors):
    for key in (BASE, *(f"{PREFIX}{number}.safetensors" for number in range(7))):
        put(bucket, key, tensors)


@pytest.mark.parametrize("method", ["FedAvg", "FedAdam"])
def test_plain_round_has_no_warnings(bucket, platform, method):
    fill(bucket)
    assert "warnings" not in aggregate(bucket, platform, **changes(method))


@pytest.mark.parametrize(
    ("fields", "measure", "effect"),
    [
        (changes(**CLIPPING), "clipping norms", "base model"),
        (changes(deltas=True, **CLIPPING), "clipping norms", "omits"),
        (changes("Krum"), "Krum distances", "omits"),
        (changes("Bulyan", weighting="Uniform"), "Bulyan distances", "omits"),
    ],
)
def test_statistics_in_norms(bucket, fields, measure, effect):
    fill(bucket)
    ((code, message),) = planned(bucket, **fields).items()
    assert code == "StatisticsInNorms"
    for part in (measure, effect, "'bn.running_var'", "'*.running_mean', '*.running_var'"):
        assert part in message
    assert planned(bucket, **fields, updates_tensors={"exclude": STATISTICS}) == {}


def test_suggested_patterns_never_select_other_tensors(bucket):
    fill(bucket)
    message = planned(bucket, **changes("Krum", buffers=["bn.weight"]))["StatisticsInNorms"]
    assert "'bn.weight'" in message
    assert "*.weight" not in message


@pytest.mark.parametrize(("deltas", "result"), [(False, "base model"), (True, "zero")])
def test_noise_warns_about_statistics(bucket, deltas, result):
    fill(bucket, deltas)
    found = planned(bucket, **changes(deltas=deltas, **NOISE))
    assert found.keys() == {"StatisticsNotUpdated"}
    assert result in found["StatisticsNotUpdated"]
    assert "'bn.running_var'" in found["StatisticsNotUpdated"]
    excluded = {"exclude": STATISTICS}
    assert planned(bucket, **changes(deltas=deltas, **NOISE), updates_tensors=excluded) == {}


def test_unmatched_buffers_are_named(bucket):
    fill(bucket)
    patterns = ["running_var", "*.running_mean", "*.num_batches_tracked"]
    message = planned(bucket, **changes("FedAdam", buffers=patterns))["BuffersUnmatched"]
    assert "1 pattern: 'running_var'" in message


@pytest.mark.parametrize("dtype", ["BF16", "F16"])
def test_server_step_on_narrow_base(bucket, dtype):
    narrow = (dtype, np.zeros(4, np.uint16 if dtype == "BF16" else np.float16))
    wide = ("F32", np.zeros(4, np.float32))
    fill_with(bucket, {"narrow": narrow, "bn.running_var": narrow, "wide": wide})
    message = planned(bucket, **changes("FedAvgM"))["LowPrecisionBase"]
    assert f" {dtype} " in message
    assert "1 tensor: 'narrow'" in message
    assert planned(bucket, **changes()) == {}
    assert "LowPrecisionBase" not in planned(bucket, **changes(**CLIPPING))
    assert planned(bucket, **changes("FedAvgM"), updates_tensors={"exclude": ["narrow"]}) == {}


def test_long_names_leave_room_for_the_fix(bucket):
    names = ["\x1b\U000e0001" * 100 + f"{number}.running_var" for number in range(30)]
    fill_with(bucket, dict.fromkeys(names, ("F32", np.ones(2, np.float32))))
    message = planned(bucket, **changes("Krum", **CLIPPING))["StatisticsInNorms"]
    assert len(message) < 1000
    assert message.isprintable()
    assert "27 more" in message
    assert "'*.running_var' to spec.updates.tensors.exclude" in message


@pytest.mark.parametrize(
    ("fields", "warns"),
    [
        (changes("FedAvgM"), True),
        (changes("FedAvgM", nesterov=True), True),
        (changes("FedAvgM", serverMomentum=0.9), False),
        (changes("FedAvgM", serverLearningRate=0.5), False),
        (changes("FedAvgM", deltas=True), False),
        (changes("FedAvgM") | {"updates_tensors": {"exclude": STATISTICS}}, False),
    ],
)
def test_fedavgm_that_equals_fedavg(bucket, fields, warns):
    fill(bucket, deltas=fields["updates_content"] == "Deltas")
    assert ("NoMomentum" in planned(bucket, **fields)) == warns


def test_fedavgm_is_not_needed_to_add_compressed_deltas(bucket):
    tensors = {"w": np.ones(512, np.float32)}
    bucket.put(BASE, encoded_update(tensors, metadata={}))
    bucket.put(f"{PREFIX}1.safetensors", encoded_update(tensors))
    assert "NoMomentum" in planned(bucket, **changes("FedAvgM", deltas=True), output_patch="Int8")


def test_warnings_of_one_code_are_joined():
    first, second, other = ModelWarning("A", "1"), ModelWarning("A", "2"), ModelWarning("B", "3")
    assert merged([first, other, first, second]) == (ModelWarning("A", "1; 2"), other)
    (long,) = merged([ModelWarning("A", "x" * 990), ModelWarning("A", "y" * 990)])
    assert len(long.message) < 1000
    assert long.message.count("x") == long.message.count("y") > 400


@pytest.mark.parametrize("rows", [None, "text", [None, {"code": "A"}, {"code": 1, "message": ""}]])
def test_malformed_warnings_are_skipped(rows):
    assert warnings_in({"warnings": rows}) == ()
