"""Rounds of a few kilobytes that are sliced as if their updates were large."""

from dataclasses import replace

from support.inline_platform import InlinePlatform

from gradsharding._coordinator.planning.estimates.slicing import Slicing
from gradsharding.api.platforms import LAMBDA

ON_LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "gradsharding-test"}}
BILLED = replace(LAMBDA.capabilities, startup_seconds=5.0)


def always_slice(monkeypatch, count=3):
    """Replace only the estimates, by which no tiny round would gain from shards or slices."""

    def choose(_work, whole, _concurrency, _rates):
        sizing = replace(whole.sizing, is_streamed=False)
        return Slicing(count, sizing, replace(whole, slices=count * whole.shards))

    monkeypatch.setattr("gradsharding._coordinator.execution.slices.choose_slicing", choose)
    monkeypatch.setattr(
        "gradsharding._coordinator.planning.planner.soonest_shards",
        lambda _work, _memory_mib, limit, _rates: limit,
    )


def is_slice(task):
    return "/slices/" in task.record_url


def is_join(task):
    return any("/slices/" in stored.url for stored in task.sources[0].objects)


class BilledPlatform(InlinePlatform):
    capabilities = BILLED
