"""Run the outages and absences that a seed describes against the real loops.

Nobody repairs the series, unless too few sites remain for a quorum.
"""

import random

from simulation.features import (
    ADAM,
    BUCKET,
    LONG_DEADLINE_SECONDS,
    MOMENTUM,
    POLICIES,
    UPDATES_BUCKET,
    members,
    secure,
    unattended_spec,
)
from simulation.outages import EVERYONE, FUNCTIONS, RUNNERS, SITES, Fault
from simulation.scheduler import require
from simulation.seeds import result_of
from simulation.world import REAL_RUNNERS, simulated

from gradsharding.errors.reason import Reason

SECURE_SERIES = (
    secure("abc") | {"min_count": 3},
    secure("abcd") | {"min_count": 3},
    secure("abcd") | {"min_count": 4},
)
KINDS = {
    "plain": lambda random: {"members": members(random.choice(["ab", "abc"]))},
    "secure": lambda random: random.choice(SECURE_SERIES),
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


def _some_site(world, random):
    return random.choice([site for site in world.sites.values() if not site.has_left])


def _some_rounds(world, random):
    return {world.pointer.round + ahead for ahead in random.choice([(0, 1), (1,), (0, 1, 2)])}


def lose_member(world, random):
    remaining = sum(not site.has_left for site in world.sites.values())
    if remaining > world.ledger.lowest_quorum:
        _some_site(world, random).leave()


def sit_out(world, random):
    _some_site(world, random).empty_rounds |= _some_rounds(world, random)


def damage_updates(world, random):
    _some_site(world, random).damaged_rounds |= _some_rounds(world, random)


def delay_and_damage_update(world, random):
    """With late updates, the following round is the one that rejects it."""
    site = _some_site(world, random)
    if world.ledger.max_staleness:
        site.extra_seconds[world.pointer.round + 1] = 1.2 * LONG_DEADLINE_SECONDS
    site.damaged_rounds.add(world.pointer.round + 1)


def restart_site(world, random):
    _some_site(world, random).start()


def lower_min_count(world, _random):
    world.lower_min_count(world.ledger.lowest_quorum)


def fill_updates_bucket(world, _random):
    """In a shared bucket, there would be no room for the model either."""
    if world.updates_bucket is not world.bucket:
        world.outages.quota = world.ledger.min_count


ABSENCES = {
    lose_member: 4,
    sit_out: 3,
    damage_updates: 2,
    delay_and_damage_update: 1,
    restart_site: 1,
    lower_min_count: 1,
    fill_updates_bucket: 2,
}
"""Trouble that need not pass, so that waiting may not help."""

OUTAGES = {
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
        updates_bucket=choices.choice([BUCKET, UPDATES_BUCKET, UPDATES_BUCKET]),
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
    for event in _draw_events(choices):
        _await_moment(world, choices)
        if world.is_at_rest:
            break
        scheduler.count(event.__name__.replace("_", " "))
        event(world, choices)
    scheduler.fault_rate = 0
    scheduler.run(world.outages.seconds_left, lambda: world.is_at_rest)
    _restore_quorum(world)
    world.outlast_waits()
    reason = world.settle()
    is_excused = world.status.number in world.lost_rounds.excused
    require(reason is Reason.FINISHED or is_excused, f"the series ends with {reason}")
    return reason


def _draw_events(choices):
    outages = choices.choices(list(OUTAGES), list(OUTAGES.values()), k=choices.randint(1, 4))
    count = choices.choice([0, 2, 3, 4])
    absences = choices.choices(list(ABSENCES), list(ABSENCES.values()), k=count)
    events = outages + absences
    choices.shuffle(events)
    return events


def _restore_quorum(world):
    remaining = sum(not site.has_left for site in world.sites.values())
    if remaining >= world.ledger.current_quorum:
        return
    world.scheduler.run(1.5 * LONG_DEADLINE_SECONDS, lambda: world.is_at_rest)
    if not world.is_at_rest:
        world.scheduler.count("minCount lowered during a wait")
        world.lower_min_count(remaining)


def _await_moment(world, choices):
    """Count writes, since most stages of a round take almost no time. Some faults overlap."""
    writes = world.ledger.writes + choices.randint(1, 30)
    limit = choices.choice([0.5, 1.2, 6]) * LONG_DEADLINE_SECONDS
    world.scheduler.run(limit, lambda: world.ledger.writes >= writes or world.is_at_rest)
