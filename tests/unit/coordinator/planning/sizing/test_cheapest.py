"""On platforms that bill requests, the planner minimizes cost."""

import dataclasses
import itertools

import pytest

from gradsharding._coordinator.planning.estimates.cost import Work, effort
from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES, RATES, function_usd
from gradsharding.api.platforms import LAMBDA
from gradsharding.errors import RoundFailed
from gradsharding_reducer.methods import METHODS

FREE_REQUESTS = dataclasses.replace(
    RATES, platform=dataclasses.replace(LAMBDA.capabilities, requests_cost=False)
)


def usd(work, memory_mib, shards, rates):
    found = effort(work, memory_mib, shards, shards, rates)
    functions = function_usd(found.billed_seconds * memory_mib / 1024, found.calls)
    return functions + found.gets * PRICES.get + found.puts * PRICES.put


@pytest.mark.parametrize("method", ["FedAvg", "FedMedian", "FedAdam", "Krum"])
@pytest.mark.parametrize(
    "megabytes", [45, *(pytest.param(size, marks=pytest.mark.soak) for size in (537, 3100, 15_000))]
)
def test_cost_aware_sizing_is_no_more_expensive(megabytes, method):
    ratios = []
    for sources, memory_mib, shards in itertools.product(
        (1, 2, 4, 20, 100), (128, 256, 1024, 3008, 10_240), (1, 4, 16)
    ):
        work = Work(megabytes * 10**6, 20_000, sources, 900, readers=0, method=METHODS[method])
        try:
            here, elsewhere = (usd(work, memory_mib, shards, r) for r in (RATES, FREE_REQUESTS))
        except RoundFailed:  # no sizing fits this memory
            continue
        ratios.append(here / elsewhere)
    assert len(ratios) > 60
    assert max(ratios) < 1.01
    assert min(ratios) < 0.9
