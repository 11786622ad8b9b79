"""The patterns that ``--buffers`` writes select the user's tensors and the default statistics."""

from fnmatch import fnmatchcase

import pytest

from gradsharding._tools.setup.buffer_patterns import buffer_patterns
from gradsharding.sdk import UsageError


@pytest.mark.parametrize(
    ("statistics", "trained"),
    [
        ([], ["weight"]),
        (["running_var", "bn.running_var"], ["bn.weight", "bn.not_running_var"]),
        ([f"layer{index}.running_mean" for index in range(500)], ["layer0.bias"]),
        (["bn/moving_variance:0"], ["bn/gamma:0"]),
        (["batch_stats/bn/mean"], ["params/bn/mean"]),
        (["bn.mean.value", "bn.var.value"], ["bn.scale.value", "prior.mean.value"]),
        (["bn[0].mean", "bn[0].var"], ["bn0.mean"]),
    ],
    ids=["none", "torch", "deep", "keras", "linen", "nnx", "brackets"],
)
def test_patterns_add_to_the_default_statistics(statistics, trained):
    names = ["nb.counts", *statistics, *trained]

    patterns = buffer_patterns(["*.counts"], names, exclude=())

    selected = {name for name in names for pattern in patterns if fnmatchcase(name, pattern)}
    assert selected == {"nb.counts", *statistics}
    assert len(patterns) <= 3


def test_excluded_statistics_get_no_pattern():
    assert buffer_patterns(["counts"], ["counts", "bn.running_var"], ["bn.*"]) == ("counts",)


@pytest.mark.parametrize(
    ("pattern", "named"), [("counts", "'counts'.*nb.counts"), ("head", "'head'.*--exclude")]
)
def test_pattern_without_an_aggregated_tensor_is_rejected(pattern, named):
    with pytest.raises(UsageError, match=named):
        buffer_patterns(["nb.*", pattern], ["nb.counts", "head"], exclude=["head"])
