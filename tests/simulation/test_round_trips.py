"""The store's round trips in a row, from the last update until its site holds the next model.

Every site is idle meanwhile, so each of them costs the store's latency times the number of sites.
"""

from contextlib import ExitStack

import pytest
from simulation.features import ADAM, members, series_spec
from simulation.round_trips import counting
from simulation.sites import PollingSite
from simulation.world import RUNNERS, simulated

from gradsharding._coordinator.planning.estimates.cost import SERIES_WAVES
from gradsharding._coordinator.rounds.state.timing import Timing

ACCESS = {"invited": {"members": members("ab")}, "credentials": {}}

ROUND = {"plan": 6, "reduce": 3, "commit": 7, "cleanup": 0}
OPEN = {
    ("run", "invited"): 7,
    ("run", "credentials"): 4,
    ("operator", "invited"): 9,
    ("operator", "credentials"): 6,
}
"""The operator takes two steps, because it creates the round's object before announcing it."""
SITE = {"invited": 4, "credentials": 5}


@pytest.fixture(params=RUNNERS)
def start_polling(request):
    def start(spec):
        spec["template"]["updates"]["deadlineSeconds"] = 36_000
        world = stack.enter_context(simulated(request.param, spec))
        world.round_timing = Timing().in_series()
        world.cluster.status_lags = [0.0]  # a late status would reorder the steps
        world.stop_sites()
        world.sites = {name: PollingSite(world, name) for name in world.sites}
        world.start_sites()
        return world

    with ExitStack() as stack:
        yield start


def count_round(world, number, training_seconds):
    """Count a round whose last update comes from the site b, after this much training."""
    world.reach(number)
    last = world.sites["b"]
    last.training_seconds = training_seconds
    world.scheduler.run(training_seconds - 1)
    with counting(world, last, number) as trips:
        world.run_until(lambda: trips.is_complete)
    return trips


@pytest.mark.parametrize("access", ACCESS)
def test_each_stage_keeps_its_round_trips(start_polling, access):
    world = start_polling(series_spec(**ACCESS[access]))
    trips = count_round(world, 2, training_seconds=9)
    expected = ROUND | {"open": OPEN[world.mode, access], "site": SITE[access]}
    assert trips.by_stage() == expected, str(trips)
    assert sum(trips.by_stage().values()) <= 42


@pytest.mark.parametrize("access", ACCESS)
def test_round_trips_after_a_long_wait(start_polling, access):
    world = start_polling(series_spec(**ACCESS[access]))
    world.scheduler.check = lambda: None  # a round that has been quiet for so long peeks rarely
    trips = count_round(world, 2, training_seconds=1800)
    counts = trips.by_stage()
    total = sum(counts.values())
    assert total <= 46, str(trips)
    if (world.mode, access) == ("operator", "invited"):  # the case that ``plan`` assumes
        assert total - counts["reduce"] == SERIES_WAVES, str(trips)


def test_history_and_options_do_not_delay_the_next_round(start_polling):
    spec = series_spec(ADAM, rounds=12, best={"metric": "loss", "mode": "Min"}, **ACCESS["invited"])
    spec["template"]["output"]["configFrom"] = "config/"
    world = start_polling(spec)
    for name in ("config.json", "tokenizer.json"):
        world.bucket.put(f"config/{name}", b"{}")
    trips = count_round(world, 11, training_seconds=9)
    assert trips.by_stage()["open"] == OPEN[world.mode, "invited"], str(trips)


def test_samples_of_the_last_update_take_one_round_trip(start_polling):
    """Only a compressed series has a tensor that is large enough to be sampled."""
    world = start_polling(series_spec(compression="Int8", **ACCESS["invited"]))
    requests = str(count_round(world, 2, training_seconds=9)).splitlines()
    reads = [line.split()[2] for line in requests if " plan " in line and "updates/b" in line]
    assert reads == ["read_first", "read"]
