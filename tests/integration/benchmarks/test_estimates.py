"""Compare today's estimates with the stored rounds of the paper's table."""

import pytest
from analysis import estimates, table_rows
from harness.results import TABLE_RESULTS, read_json

from gradsharding._coordinator.planning.sizing.cheapest import CPU_TO_COMPARE, CPU_TO_SORT


@pytest.fixture(scope="module")
def table():
    return table_rows.models(read_json(TABLE_RESULTS))


def test_estimates_are_close_to_the_measured_rounds(table):
    predictions = estimates.predictions(table)
    for row in predictions:
        planned = row.planned
        cell = (planned.layout.name, planned.encoding, planned.max_concurrency, planned.memory_mib)
        assert abs(row.cost_error) <= 0.3, cell
        # Few small functions wait for the processor, which the estimate assumes to be slower.
        overestimate = 0.35 if cell[2:] == (16, 256) else 0.3
        assert -0.3 <= row.time_error <= overestimate, cell
    assert {row.planned.encoding for row in predictions} == {None, "int8", "int1"}


def test_slowdowns_exclude_the_mean_and_count_each_pair():
    # Half of each time is the mean's. Five updates have two pairs per update.
    median = {"ratio": 0.5, "mb_per_second": 1e-6 / (2 * 3 * CPU_TO_SORT)}
    distances = {"ratio": 0.5, "mb_per_second": 1e-6 / (2 * 2 * 7 * CPU_TO_COMPARE)}
    results = {"FedMedian": {"F32": median}, "Distances": {"F32": distances}}
    run = {"options": {"sources": 5}, "results": results}
    assert estimates.fold_slowdowns(run) == pytest.approx((3, 7))


def test_sites_are_priced_with_their_parts_on_aws(table):
    parts = 9
    ranges = 22
    small_reads = 4
    row = table["vgg16"].cheapest("ours")
    assert row.clients_usd == pytest.approx(
        20 * ((parts + 3) * 0.005 + (ranges + small_reads) * 0.0004)
    )
