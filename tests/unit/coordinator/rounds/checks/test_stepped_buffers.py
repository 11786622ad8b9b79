"""A single round warns if its optimizer may step buffers, and never takes roles from an update."""

import numpy as np
import pytest
from safetensors.numpy import save
from support.role_models import BASE, NOISE, aggregate, changes
from support.round_kit import OUTPUT, PREFIX, SMALL, output_tensors, spec

from gradsharding._coordinator.rounds.state.warnings import warnings_in
from gradsharding._tools.plans.preview import preview
from gradsharding.formats.metadata.buffers import BUFFERS

NAMES = ("fc.weight", "fc.gain", "norm._var", "bn.running_var")
MARK = '["*._var","*.running_var"]'


def fill(bucket, mark=MARK, marked=7, **metadata):
    bucket.put(BASE, save({name: np.ones(4, "f4") for name in NAMES}))
    for number in range(7):
        own = {"num_examples": "1", **metadata} | ({BUFFERS: mark} if number < marked else {})
        tensors = {name: np.full(4, 0.5, "f4") for name in NAMES}
        bucket.put(f"{PREFIX}{number}.safetensors", save(tensors, own))


def advice(bucket, method="FedAdam", **aggregation):
    document = preview(spec(**changes(method, **aggregation)), bucket, bucket, tuning=SMALL)
    return "".join(one.message for one in warnings_in(document) if one.code == "BuffersUnmatched")


@pytest.mark.parametrize("padding", [0, 200_000], ids=["short", "long"])
def test_marks_give_the_patterns_but_no_roles(bucket, platform, padding):
    fill(bucket, notes="x" * padding)
    manifest = aggregate(bucket, platform, **changes("FedAdam"))

    (warning,) = (one for one in warnings_in(manifest) if one.code == "BuffersUnmatched")
    assert warning.message.endswith("'*._var', '*.running_var'")
    assert "fc.gain" not in warning.message
    assert manifest["buffers"] == {"patterns": None, "tensors": ["bn.running_var"]}
    assert output_tensors(bucket)["norm._var"][0] != 0.5
    assert BUFFERS.encode() not in bucket.get(OUTPUT)


@pytest.mark.parametrize(
    ("mark", "marked", "aggregation"),
    [(MARK, 0, {}), ("[]", 3, {}), ("[1]", 7, {}), (MARK, 7, NOISE)],
    ids=["unmarked", "minority", "malformed", "noise"],
)
def test_round_does_not_guess_without_a_usable_mark(bucket, mark, marked, aggregation):
    fill(bucket, mark, marked)
    assert advice(bucket, **aggregation) == ""


@pytest.mark.parametrize(
    ("mark", "marked", "method", "aggregation"),
    [
        ("[]", 4, "FedAdam", {}),
        (MARK, 0, "FedAdam", {"buffers": ["*.running_var"]}),
        (MARK, 7, "FedAdam", {"buffers": ["*._var", "*.running_var"]}),
        (MARK, 7, "FedAdam", {"buffers": []}),
        (MARK, 7, "FedAvg", {}),
    ],
)
def test_round_is_silent(bucket, mark, marked, method, aggregation):
    fill(bucket, mark, marked)
    assert advice(bucket, method, **aggregation) == ""


def test_incomplete_setting_is_reported(bucket):
    fill(bucket)
    assert "'norm._var'" in advice(bucket, buffers=["*.running_var"])
