"""What waiting costs at S3's prices, with the product's own schedules in virtual time."""

from collections import Counter
from contextlib import ExitStack
from string import ascii_lowercase

import pytest
from simulation.features import members, series_spec
from simulation.ledger import model_key
from simulation.rounds import REDUCER_SECONDS
from simulation.sites import PollingSite
from simulation.world import MAIN, RUNNERS, simulated
from support.large_model import enlarge

from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._tools.plans.waiting_cost import waiting_cost
from gradsharding.errors import MemberRemoved
from gradsharding.errors.reason import Reason

HOUR = 3600
MONTH = 30 * 24 * HOUR
READS = {"stat", "read", "read_first", "get", "http GET"}
FREE = {"delete", "abort_upload"}


class Meter:
    """Counts the store's requests from now on, by process, operation and key."""

    def __init__(self, world):
        self.counts = Counter()
        self._scheduler = world.scheduler
        self._before = world.store.before
        world.store.before = self._count

    def _count(self, operation, key):
        self.counts[self._scheduler.process.name, operation, key] += 1
        self._before(operation, key)

    def usd(self, process=None):
        return sum(
            count * (PRICES.get if operation in READS else PRICES.put)
            for (name, operation, _), count in self.counts.items()
            if operation not in FREE and process in (None, name)
        )

    def __str__(self):
        return "\n".join(f"{count} {request}" for request, count in self.counts.most_common())


@pytest.fixture(params=RUNNERS)
def start_polling(request):
    """Start a series whose runner and sites poll at their real rates, with a distant deadline."""

    def start(**fields):
        spec = series_spec(**fields)
        spec["template"]["updates"]["deadlineSeconds"] = 10 * HOUR
        world = stack.enter_context(simulated(request.param, spec))
        world.round_timing = Timing().in_series()
        world.stop_sites()
        world.sites = {name: PollingSite(world, name) for name in world.sites}
        world.start_sites()
        return world

    with ExitStack() as stack:
        yield start


def open_second_round(world, training_seconds):
    world.reach(2)
    for site, seconds in zip(world.sites.values(), training_seconds, strict=True):
        site.training_seconds = seconds


def test_ten_minute_round_is_cheap_and_ends_promptly(start_polling):
    world = start_polling(members=members("abcd"))
    open_second_round(world, [420, 480, 540, 600])
    meter = Meter(world)
    world.scheduler.run(590)
    world.reach(3)
    assert 1000 * meter.usd() <= 0.75, str(meter)

    opened = world.scheduler.now
    last_upload = world.sites["d"].entered[2] + 600
    # The simulated API server delays a round's status by up to 1.5 s.
    status_lag = 1.5 if world.mode == "operator" else 0
    assert opened - last_upload <= 2 + REDUCER_SECONDS + status_lag
    world.scheduler.run(1)
    assert all(3 in site.entered for site in world.sites.values())


def test_training_site_notices_its_removal_within_30_seconds(start_polling):
    world = start_polling(members=members("ab"))
    open_second_round(world, [HOUR, HOUR])
    # The site has just read its access document, so this is the longest delay.
    world.scheduler.run(123)
    world.edit(members=members("a"))
    with pytest.raises(MemberRemoved):
        world.scheduler.run(30)


@pytest.mark.parametrize("reason", [Reason.SUSPENDED, Reason.FINISHED])
def test_idle_series_of_ten_members_costs_cents_a_month(start, reason):
    is_suspended = reason is Reason.SUSPENDED
    world = start(members=members("abcdefghij"), rounds=2 if is_suspended else 1)
    world.reach(1)
    world.edit(suspend=is_suspended)
    assert world.settle() is reason
    world.stop_sites()
    world.scheduler.run(HOUR)  # until every backoff has reached its limit
    meter = Meter(world)
    world.scheduler.run(6 * HOUR)
    assert meter.usd() * MONTH / (6 * HOUR) <= 0.10, str(meter)


@pytest.mark.parametrize("fields", [{"members": members("ab")}, {}], ids=["members", "anyone"])
def test_plan_predicts_an_hour_of_training(start_polling, fields):
    world = start_polling(**fields)
    open_second_round(world, [2 * HOUR, 2 * HOUR])
    meter = Meter(world)
    world.scheduler.run(HOUR)
    predicted = waiting_cost(2, has_members="members" in fields)
    assert meter.usd(MAIN) == pytest.approx(predicted.usd_coordinator, rel=0.1), str(meter)
    assert meter.usd("a") == pytest.approx(predicted.usd_training_site, rel=0.1)
    assert meter.usd() == pytest.approx(predicted.usd, rel=0.1)


@pytest.mark.parametrize("start_polling", ["run"], indirect=True)
def test_plan_predicts_an_hour_of_waiting_for_another_site(start_polling):
    world = start_polling(members=members("ab"))
    open_second_round(world, [1, 2 * HOUR])
    meter = Meter(world)
    world.scheduler.run(HOUR)
    predicted = waiting_cost(2, has_members=True)
    assert meter.usd("a") == pytest.approx(predicted.usd_waiting_site, rel=0.1)


@pytest.mark.parametrize("sites", [2, 20])
def test_large_model_at_most_doubles_the_cost_of_an_hour(start_polling, sites):
    world = start_polling(members=members(ascii_lowercase[:sites]))
    world.stop_sites()  # they cannot download this model, and their polls do not depend on its size
    enlarge(world.bucket, model_key(0))
    world.reach(1)
    assert world.bucket.list_uploads("1/updates/a.safetensors")
    meter = Meter(world)
    world.scheduler.run(HOUR)

    small = waiting_cost(sites, has_members=True)
    large = waiting_cost(sites, has_members=True, multipart_rounds=1)
    assert meter.usd(MAIN) + sites * small.usd_training_site <= 2 * small.usd, str(meter)
    assert meter.usd(MAIN) == pytest.approx(large.usd_coordinator, rel=0.1), str(meter)


def test_parts_that_a_put_can_replace_add_nothing_to_an_hour(start_polling):
    world = start_polling(members=members("abcd"), lateUpdates={"maxStaleness": 2})
    world.stop_sites()
    enlarge(world.bucket, model_key(0), 48 << 20)
    world.reach(1)
    assert world.bucket.list_uploads("1/updates/a.safetensors")
    meter = Meter(world)
    world.scheduler.run(HOUR)
    assert not any(operation == "list_uploads" for _, operation, _ in meter.counts), str(meter)
    assert meter.usd(MAIN) <= 1.1 * waiting_cost(4, has_members=True).usd_coordinator, str(meter)
