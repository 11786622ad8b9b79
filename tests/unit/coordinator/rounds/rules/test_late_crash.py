"""Crash a round that uses a late update at each store operation, and upload that update again."""

import pytest
from support.counted_updates import added, deliver, late_series, put_initial_model
from support.memory_store import MemoryStore
from support.processes import MIN_PART, Process
from support.sweeps import sampled

pytestmark = pytest.mark.timeout(300)

SERIES = late_series()
FIRST, SECOND, THIRD = (SERIES.round(n, n - 1 or None) for n in (1, 2, 3))


def run(store, spec, **options):
    with Process(store, spec=spec, **options) as process:
        process.run()
    return process


def count_once(at):
    """Run three rounds, and return the process that may have crashed in the second."""
    with MemoryStore(min_part=MIN_PART) as store:
        bucket = store.bucket("federation")
        put_initial_model(bucket)
        deliver(bucket, "north", 1)
        run(store, FIRST)
        deliver(bucket, "north", 2)
        deliver(bucket, "south", 1)
        first = run(store, SECOND, at=at)
        deliver(bucket, "south", 1, version=1)
        assert run(store, SECOND, rerun=True).finished.succeeded, at
        deliver(bucket, "north", 3)
        assert run(store, THIRD).finished.succeeded, at
        # If the overwrite excluded it from the second round, its replacement counts in the third.
        steps = [*added(bucket, SECOND), *added(bucket, THIRD)]
        assert sorted(steps) == [("north", 2), ("north", 3), ("south", 1)], at
        return first


@sampled(9)
@pytest.mark.parametrize("moment", ["before", "after"])
def test_late_update_counts_once_after_a_crash_and_an_overwrite(moment, stride):
    points = range(0, len(count_once(None).operations), stride)
    assert sum(count_once((number, moment)).crashed for number in points) > 20 // stride
