"""Check the plan of a very large round against the limits of S3 and Lambda."""

import pytest
from harness import layouts
from harness.results import GROWTH_RESULTS, read_json
from suites.scaling import large_plan, rounds


@pytest.mark.soak
def test_stored_plan_is_current_and_within_limits():
    plan, stored = large_plan.measure(), read_json(GROWTH_RESULTS)["plan"]
    assert plan["model_bytes"] > 100 * 10**9
    assert plan["clients"] == 1000
    assert [limit["what"] for limit in plan["limits"] if not limit["holds"]] == []
    for name in ("parts", "part_bytes", "range_bytes", "shards", "memory_mib"):
        assert plan[name] == stored[name], "run: python -m benchmarks growth --only plan"
    assert plan["estimate"] == pytest.approx(stored["estimate"], rel=0.01)


def test_plan_reports_every_limit():
    plan = large_plan.measure(layouts.small(20_000_000), clients=100, shards=2)
    limits = {limit["what"]: limit for limit in plan["limits"]}
    assert list(limits) == [limit["what"] for limit in read_json(GROWTH_RESULTS)["plan"]["limits"]]
    assert all(limit["holds"] for limit in limits.values())
    assert plan["bytes_to_read"] == 100 * plan["model_bytes"]
    # Each URL carries a role's session token.
    assert limits["largest decompressed task (bytes)"]["value"] > 100 * 1400


@pytest.mark.parametrize(
    ("value", "at_least", "holds"), [(5, False, True), (6, False, False), (4, True, False)]
)
def test_limit_direction(value, at_least, holds):
    assert large_plan.Limit("S3", "parts", value, 5, at_least).holds is holds


def test_limit_below_smallest_size_is_rejected():
    with pytest.raises(SystemExit, match=r"1 .* 4"):
        rounds.clients(None, 1, 1, print)
