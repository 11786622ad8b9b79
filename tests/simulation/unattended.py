"""Run the outages that a seed describes against the real loops, while nobody repairs the series."""

import random

from simulation.features import (
    ADAM,
    LONG_DEADLINE_SECONDS,
    MOMENTUM,
    POLICIES,
    members,
    secure,
    unattended_spec,
)
from simulation.outages import EVERYONE, FUNCTIONS, RUNNERS, SITES, Fault
from simulation.scheduler import require
from simulation.seeds import result_of
from simulation.world import REAL_RUNNERS, simulated

from gradsharding.reason import Reason

KINDS = {
    "plain": lambda random: {"members": members(random.choice(["ab", "abc"]))},
    "secure": lambda random: secure(random.choice(["abc", "abcd"])) | {"min_count": 3},
    "compressed": lambda random: {"compression": random.choice(["Int8", "Int4", "Int1"])},
    "sampled": lambda random: {
        "members": members("abcd"),
        "sampling": {"count": 2, "seed": random.randint(0, 9)},
    },
    "late": lambda random: {
        "members": members("abc"),
        "lateUpdates": {"maxStaleness": random.randint(1, 2), "exponent": random.randint(0, 1)},
    },
}
NETWORK_FAULTS = (Fault.DOWN, Fault.HANG)
REFUSALS = (Fault.FULL, Fault.NEARLY_FULL, Fault.READ_ONLY)


def _duration(random):
    return LONG_DEADLINE_SECONDS * random.choice([0.1, 0.8, 1.1, 1.7, 3.7])


def cut_off_functions(world, random):
    world.outages.begin(random.choice(list(Fault)), _duration(random), [FUNCTIONS])


def cut_off_sites(world, random):
    world.outages.begin(random.choice(list(Fault)), _duration(random), [SITES])


def cut_off_some_sites(world, random):
    names = random.sample(list(world.sites), random.randrange(1, len(world.sites)))
    world.outages.begin(random.choice(NETWORK_FAULTS), _duration(random), names)


def cut_off_runner(world, random):
    world.outages.begin(random.choice(NETWORK_FAULTS), _duration(random), [RUNNERS])


def lose_store(world, random):
    world.outages.begin(random.choice(NETWORK_FAULTS), _duration(random), EVERYONE)


def refuse_writes(world, random):
    world.outages.begin(random.choice(REFUSALS), _duration(random), EVERYONE)


def lose_platform(world, random):
    world.platform_returns = world.scheduler.now + _duration(random)


def jump_clock(world, random):
    world.jump_clock(random.choice([-1, 1]) * _duration(random))


def sleep_runner(world, random):
    world.sleep_runner(_duration(random))


def restart_runner(world, _random):
    world.start_runner()


def change_policy(world, random):
    policies = [one for one in POLICIES if not (world.series.secure and one["retries"])]
    world.edit(**random.choice(policies))


def change_policy_and_restart(world, random):
    change_policy(world, random)
    world.start_runner()


WEIGHTS = {
    cut_off_functions: 3,
    cut_off_sites: 3,
    cut_off_some_sites: 3,
    cut_off_runner: 2,
    lose_store: 3,
    refuse_writes: 3,
    lose_platform: 1,
    jump_clock: 2,
    sleep_runner: 2,
    restart_runner: 1,
    change_policy: 1,
    change_policy_and_restart: 1,
}


def run_outage_seed(seed):
    """Ten seeds in a row have each kind of series under each runner."""
    choices = random.Random(f"outages {seed}")
    kind = list(KINDS)[seed % len(KINDS)]
    mode = list(REAL_RUNNERS)[seed % len(REAL_RUNNERS)]
    spec = unattended_spec(
        aggregation=choices.choice([None, MOMENTUM, ADAM]),
        retention=choices.choice([None, {"rounds": 2}]),
        **KINDS[kind](choices),
    )
    with simulated(mode, spec, seed, has_real_loops=True) as world:
        world.scheduler.count(f"mode: {mode}")
        world.scheduler.count(f"kind: {kind}")
        return result_of(world, lambda: _play(world, choices))


def _play(world, choices):
    scheduler = world.scheduler
    for site in world.sites.values():
        site.training_seconds = choices.choice([1, 4, 20])
    world.reach(1)
    scheduler.fault_rate = choices.choice([0, 0, 0.001])
    for _ in range(choices.randint(2, 4)):
        _await_moment(world, choices)
        if world.is_at_rest:
            break
        (event,) = choices.choices(list(WEIGHTS), list(WEIGHTS.values()))
        scheduler.count(event.__name__.replace("_", " "))
        event(world, choices)
    scheduler.fault_rate = 0
    scheduler.run(world.outages.seconds_left, lambda: world.is_at_rest)
    reason = world.settle()
    has_lost_all = len(world.lost_rounds.excused) == world.spec["rounds"]
    require(reason is Reason.FINISHED or has_lost_all, f"the series ends with {reason}")
    return reason


def _await_moment(world, choices):
    """Count writes, since most stages of a round take almost no time. Some faults overlap."""
    writes = world.ledger.writes + choices.randint(1, 30)
    limit = choices.choice([0.5, 1.2, 6]) * LONG_DEADLINE_SECONDS
    world.scheduler.run(limit, lambda: world.ledger.writes >= writes or world.is_at_rest)
