"""A round warns about settings and counts that silently spoil its model."""

import pytest
from support.role_models import NOISE, aggregate, changes, fill, model
from support.round_kit import upload

from gradsharding._coordinator.rounds.state.warnings import warnings_in

TINY = {"clipping": {"maxNorm": 0.01}}
"""The updates of ``fill`` have norms of about 0.6 to 4."""


def warned(bucket, platform, code, **fields):
    manifest = aggregate(bucket, platform, **fields)
    return "".join(warning.message for warning in warnings_in(manifest) if warning.code == code)


@pytest.mark.parametrize(
    ("method", "aggregation", "is_warned"),
    [
        ("FedAvg", TINY, True),
        ("FedAvgM", TINY | {"serverMomentum": 0.9}, True),
        ("FedAvg", {"clipping": {"maxNorm": 0.1}}, False),
        ("FedAvgM", TINY | {"serverLearningRate": 100}, False),
        ("FedAdam", TINY, False),
        ("FedAvg", NOISE | TINY, False),
    ],
    ids=["mean", "momentum", "only outliers", "high rate", "adaptive", "private norms"],
)
def test_clipping_that_leaves_little_of_every_update(
    bucket, platform, method, aggregation, is_warned
):
    fill(bucket)
    message = warned(bucket, platform, "HeavyClipping", **changes(method, **aggregation))
    assert ("maxNorm" in message) is is_warned


@pytest.mark.parametrize(
    ("examples", "aggregation", "is_warned"),
    [
        (10**9, {}, True),
        (5000, {}, False),
        (10**9, {"maxWeightShare": 0.5}, False),
        (10**9, {"weighting": "Uniform"}, False),
    ],
)
def test_site_that_declares_nearly_all_examples(bucket, platform, examples, aggregation, is_warned):
    fill(bucket, clients=6)
    upload(bucket, "north.safetensors", model(7), examples)
    message = warned(bucket, platform, "DominantUpdate", **changes(**aggregation))
    assert message.startswith("'north'") is is_warned


def test_only_update_is_not_dominant(bucket, platform):
    upload(bucket, "north.safetensors", model(1), 10**9)
    assert not warned(bucket, platform, "DominantUpdate", updates_minCount=1)


@pytest.mark.parametrize(("method", "aggregation"), [("FedAdam", {}), ("FedAvg", NOISE)])
def test_buffers_that_omit_the_usual_names(bucket, platform, method, aggregation):
    fill(bucket)
    fields = changes(method, buffers=["*.running_mean"], **aggregation)
    message = warned(bucket, platform, "BuffersUnmatched", **fields)
    assert message.startswith("'bn.running_var'")
    assert message.endswith("'*.running_mean', '*.running_var'")


@pytest.mark.parametrize(
    ("method", "buffers"),
    [("FedAdam", ["*.running_*"]), ("FedAdam", []), ("FedAvg", ["*.running_mean"])],
    ids=["complete", "none", "plain mean"],
)
def test_harmless_buffers_are_quiet(bucket, platform, method, buffers):
    fill(bucket)
    assert not warned(bucket, platform, "BuffersUnmatched", **changes(method, buffers=buffers))
