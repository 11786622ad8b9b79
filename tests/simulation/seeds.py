"""Run the simulation that a seed describes: features, then events and faults, then calm."""

import random
import traceback
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass

from simulation.determinism import small_parts
from simulation.features import DEADLINE_SECONDS, evaluator_names, random_spec
from simulation.scheduler import RESTART_SECONDS, Process, Violation, require
from simulation.themes import THEMES
from simulation.world import RIVAL, simulated

from gradsharding._coordinator.series.history_limits import HistoryLimits
from gradsharding.errors.reason import Reason

DECISIVE_REQUESTS = (r"list \d+/updates/", r"complete_upload", r"put_over latest\.json")
"""Requests take no time, so an event would hardly ever meet one of these by chance."""


@dataclass(frozen=True)
class Result:
    failure: str | None
    counts: Counter
    trace: list


def run_seed(seed):
    choices = random.Random(f"features {seed}")
    turn, index = divmod(seed, len(THEMES))
    name = list(THEMES)[index]
    theme = THEMES[name]
    mode = choices.choice(theme.modes)
    spec = random_spec(choices, theme.fields)
    # No simulated series is long enough for a summary otherwise.
    limits = HistoryLimits(min_rounds=choices.choice([1, 1, 100]))
    parts = small_parts() if theme.sends_parts else nullcontext()
    with parts, simulated(mode, spec, seed, limits) as world:
        scheduler = world.scheduler
        scheduler.count(f"mode: {mode}")
        scheduler.count(f"theme: {name}")
        _draw_scores(world, choices)
        for evaluator in evaluator_names(spec):
            world.sites[evaluator].training_seconds = _in_turn(theme.scoring_seconds, turn)
            world.sites[evaluator].test_growth = _in_turn(theme.test_growth, turn)
        if theme.sends_parts:
            world.store.min_part = 0
        losers = random.Random(f"duplicates {seed}")
        if losers.random() < 0.3:
            scheduler.count("shards are duplicated")
            world.duplicates.start(losers)

        def play():
            _disturb(world, theme, choices, turn)
            _calm(world)
            return _settle(world)

        return result_of(world, play)


def result_of(world, play):
    """Call ``play``, which returns the reason with which the series has ended."""
    scheduler = world.scheduler
    scheduler.log(world.spec)
    failure = None
    try:
        scheduler.count(f"series ended: {play()}")
    except Violation as violation:
        failure = str(violation)
    except Exception:  # noqa: BLE001 - reported with its seed
        failure = traceback.format_exc(limit=-4)
    return Result(failure, scheduler.counts, scheduler.trace)


def _in_turn(options, turn):
    return options[turn % len(options)]


def _draw_scores(world, choices):
    """Let the losses fall with setbacks and ties, and let the sites disagree about the order."""
    world.losses = [loss + choices.randint(0, 4) for loss in world.losses]
    if choices.random() < 0.5:  # the best model is one that retention would delete
        world.losses[choices.randint(1, 2)] = 1
    salt = choices.random()
    spread = choices.choice([0, 6, 6])

    def noise(site, number):
        return random.Random(f"{salt} {site} {number}").randint(0, spread)

    world.test_noise = noise


def _disturb(world, theme, choices, turn):
    scheduler = world.scheduler
    scheduler.fault_rate = choices.choice([0, 0.002, 0.006])
    if choices.random() < 0.25:
        scheduler.count("start second runner")
        world.start_runner(RIVAL)
    pauses = [choices.uniform(0, choices.choice([1, 4, 14])) for _ in range(choices.randint(3, 7))]
    user = Process("user")
    opening = [_in_turn(theme.openings, turn)] if theme.openings else []

    def act():
        scheduler.interruption = None
        if not pauses:
            user.is_alive = False
            return None
        weights = theme.weights(world)
        (drawn,) = choices.choices(list(weights), list(weights.values()))
        # Faults may have kept the series from getting halfway, or from starting at all.
        event = opening.pop() if opening and opening[0] in weights else drawn
        scheduler.count(event.__name__.replace("_", " "))
        event(world, choices)
        if choices.random() < 0.5:
            scheduler.interruption = (choices.choice(DECISIVE_REQUESTS), scheduler.actor)
        return pauses.pop()

    # Some faults need a history, such as pruned rounds, and a round that is still open.
    quiet_rounds = choices.choice([0, 1, world.spec["rounds"] - 1])
    delay = choices.uniform(0, 2)
    if theme.skips_round:
        _skip_round(world, choices)
    elif opening:
        halfway = choices.choice([3, 4])
        scheduler.run(30, until=lambda: world.pointer and world.pointer.round >= halfway)
        delay = choices.uniform(0, 1)  # before any site has delivered
    else:
        scheduler.run(30, until=lambda: len(world.ledger.counted) >= quiet_rounds)
    if theme.has_straggler:
        world.sites["b"].training_seconds = 0.9 * DEADLINE_SECONDS
    if theme.sends_parts:
        world.uploads.stalls["b"] = choices.choice([1.3, 2.5]) * DEADLINE_SECONDS
    # As an actor, the user also moves while a runner is in the middle of a step.
    scheduler.spawn(user, act, delay)
    while user.is_alive:
        scheduler.run(1)


def _skip_round(world, choices):
    world.run_until(lambda: world.pointer and world.pointer.round >= 2)
    skipped = world.pointer.round
    world.stop_sites()
    world.run_until(lambda: world.pointer.round > skipped or world.pointer.has_ended)
    world.start_sites()
    for site in world.sites.values():
        site.training_seconds = DEADLINE_SECONDS * choices.choice([0.3, 0.9, 1.3])


def _settle(world):
    """Let the series end. If it asks for more rounds or invitations, they must get it going again."""
    reason = world.settle()
    if reason is Reason.INVALID_SPEC:
        world.edit(rounds=max(world.ledger.recorded))
        reason = world.settle()
        require(reason is not Reason.INVALID_SPEC, "raising spec.rounds has no effect")
    if reason is not Reason.MEMBERS_EXPIRED:
        return reason
    world.start_sites()
    world.has_expired = False
    world.run_until(lambda: world.status.reason is not Reason.MEMBERS_EXPIRED)
    return world.settle()


def _calm(world):
    world.scheduler.log("faults stop")
    world.scheduler.fault_rate = 0
    world.platform_returns = 0.0
    world.uploads.stalls.clear()
    world.duplicates.stop()
    for site in world.sites.values():
        site.training_seconds = 1.0
    if world.series.awaits_silent:  # the series would wait for a lost site for ever
        world.start_sites()
    if world.mode == "run" and RIVAL in world.runners:
        # Two files may disagree for ever, so the user finally runs only the current one.
        world.scheduler.run(20)
        world.stop_runner(RIVAL)
        world.start_runner()
    refused_seconds = max(0.0, world.keys.refused_until - world.scheduler.now)
    world.scheduler.run(refused_seconds + max(RESTART_SECONDS))
