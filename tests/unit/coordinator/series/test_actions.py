"""The series state machine: each case, and random walks with operators that crash anywhere."""

import itertools
import random
from dataclasses import replace
from typing import NamedTuple

import pytest
from support.series_kit import series

from gradsharding._coordinator.series.actions import (
    CreateRound,
    Defer,
    Fail,
    Finish,
    OwnedRound,
    Reconnect,
    Resize,
    RetryRound,
    Wait,
    attempt_to_record,
    next_action,
    rounds_to_delete,
)
from gradsharding._coordinator.series.progress import RoundEnd, SeriesProgress, series_progress
from gradsharding.api.series import parse_series
from gradsharding.errors.reason import Reason

NOTHING = (-1, 1)


def parsed(**changes):
    return parse_series(series(**changes))


def owned(number, end=None, tries=1):
    return OwnedRound(number, f"uid-{number}", tries, end)


def by_number(*rounds):
    return {one.number: one for one in rounds}


AT_2 = SeriesProgress(2, 1, 1, ())
FAILED, SUCCEEDED = RoundEnd.FAILED, RoundEnd.SUCCEEDED
RETRY = {"onRoundFailure": "Retry", "retries": 2}
CLEANING = replace(owned(1), is_committed=True)


@pytest.mark.parametrize(
    ("changes", "now", "rounds", "noted", "action"),
    [
        ({}, AT_2, [], NOTHING, CreateRound(2, 1)),
        ({}, AT_2, [owned(1, SUCCEEDED)], (1, 3), CreateRound(2, 1)),
        ({}, AT_2, [owned(2)], NOTHING, Wait(owned(2))),
        ({"suspend": True}, AT_2, [], NOTHING, Defer(2)),
        ({"suspend": True}, AT_2, [owned(2)], NOTHING, Wait(owned(2))),
        ({"suspend": True}, AT_2, [owned(2, FAILED)], NOTHING, Defer(2)),
        ({}, AT_2, [owned(2, FAILED)], NOTHING, Fail(owned(2, FAILED))),
        ({"onRoundFailure": "Skip"}, AT_2, [owned(2, FAILED)], NOTHING, Fail(owned(2, FAILED))),
        (RETRY, AT_2, [owned(2, FAILED)], (2, 1), RetryRound(owned(2, FAILED), 2)),
        (RETRY, AT_2, [owned(2, FAILED)], (2, 2), RetryRound(owned(2, FAILED), 2)),
        (RETRY, AT_2, [], (2, 2), CreateRound(2, 2)),
        (RETRY, AT_2, [owned(2, FAILED, 2)], (2, 2), RetryRound(owned(2, FAILED, 2), 3)),
        (RETRY, AT_2, [owned(2, FAILED, 3)], (2, 3), Fail(owned(2, FAILED, 3))),
        (RETRY, AT_2, [], (2, 3), CreateRound(2, 3)),
        ({}, AT_2, [owned(2, SUCCEEDED)], NOTHING, RetryRound(owned(2, SUCCEEDED), 1)),
        ({}, AT_2, [owned(1)], NOTHING, Wait(owned(1))),
        ({}, AT_2, [CLEANING], NOTHING, CreateRound(2, 1)),
        ({}, AT_2, [CLEANING, owned(2)], NOTHING, Wait(owned(2))),
        ({}, SeriesProgress(1, None, 0, ()), [CLEANING], NOTHING, Wait(CLEANING)),
        ({}, SeriesProgress(3, 2, 2, ()), [CLEANING], NOTHING, Wait(CLEANING)),
        ({}, SeriesProgress(None, 1, 1, ()), [CLEANING], NOTHING, Wait(CLEANING)),
        ({}, SeriesProgress(None, 3, 3, ()), [owned(3)], NOTHING, Wait(owned(3))),
        ({}, SeriesProgress(None, 3, 3, ()), [owned(3, SUCCEEDED)], NOTHING, Finish()),
        ({"suspend": True}, SeriesProgress(None, 3, 3, ()), [], NOTHING, Finish()),
    ],
)  # fmt: skip
def test_next_action(changes, now, rounds, noted, action):
    assert next_action(parsed(**changes), now, by_number(*rounds), noted) == action


def test_stale_observation_keeps_recorded_attempt():
    assert attempt_to_record(7, 1, (7, 2)) == (7, 2)
    assert attempt_to_record(7, 3, (7, 2)) == (7, 3)
    assert attempt_to_record(8, 1, (7, 2)) == (8, 1)


@pytest.mark.parametrize(
    ("history", "rounds", "current", "gone"),
    [
        (1, [owned(1, SUCCEEDED), owned(2, SUCCEEDED), owned(3)], 3, [1]),
        (0, [owned(1, SUCCEEDED), owned(2, FAILED), owned(3)], 3, [1, 2]),
        (0, [owned(1, SUCCEEDED), owned(2, FAILED)], 2, [1]),
        (5, [owned(1, SUCCEEDED), owned(2, FAILED)], None, []),
        (0, [], 1, []),
    ],
)
def test_rounds_beyond_history_are_deleted(history, rounds, current, gone):
    found = rounds_to_delete(parsed(history=history), by_number(*rounds), current)
    assert [one.number for one in found] == gone


class ReadOnce:
    """A series with cheap stand-ins for its rounds, which a walk requests thousands of times."""

    def __init__(self, spec):
        self._spec, self._rounds = spec, {}

    def __getattr__(self, name):
        return getattr(self._spec, name)

    def round(self, number, before):
        if (number, before) not in self._rounds:
            self._rounds[number, before] = Read(number, before)
        return self._rounds[number, before]


class Read(NamedTuple):
    """The identity of a round."""

    number: int
    before: int | None

    def digest(self):
        return f"{self.number} after {self.before}"


class World:
    """The parts of a cluster and a store that a series observes."""

    def __init__(self, choose, spec):
        self.choose, self.spec = choose, spec
        self.rounds, self.note = {}, NOTHING
        """Rounds by number, and the attempt recorded in the status."""
        self.ends, self.runs, self.version = {}, [], 0
        self.uids, self.created, self.ended_uids = itertools.count(), [], set()

    def ended(self, spec):
        return self.ends.get(spec.digest())

    def end_round(self):
        """End a running round, in the store and then in its status."""
        for number, (one, before) in self.rounds.items():
            if one.end is None:
                digest = self.spec.round(number, before).digest()
                if self.ends.get(digest) is not SUCCEEDED:
                    end = FAILED if self.choose.random() < 0.3 else SUCCEEDED
                    self.ends[digest] = end
                    self.runs.append((number, before, end, one.tries))
                self.rounds[number] = (
                    OwnedRound(number, one.uid, one.tries, self.ends[digest]),
                    before,
                )
                self.ended_uids.add(one.uid)
                return

    def delete_round(self):
        """Delete a round, as a user might."""
        if self.rounds:
            number = self.choose.choice(list(self.rounds))
            if self.rounds[number][0].end is not FAILED:
                del self.rounds[number]


def operator(world):
    """Reconcile, yielding wherever an operator may crash or be overtaken.

    No reconciliation lasts long enough for a round to start and end during it.
    """
    while True:
        begun = len(world.created)
        rounds = {number: one for number, (one, _) in world.rounds.items()}
        yield
        note, version = world.note, world.version
        yield
        now = series_progress(world.spec, world.ended)
        for one in rounds_to_delete(world.spec, rounds, now.current):
            yield
            if one.number in world.rounds and world.rounds[one.number][0].uid == one.uid:
                del world.rounds[one.number]
        match next_action(world.spec, now, rounds, note):
            case CreateRound(number, tries):
                yield
                meanwhile = world.created[begun:]
                if number not in world.rounds and not world.ended_uids & set(meanwhile):
                    one = OwnedRound(number, str(next(world.uids)), tries, None)
                    world.rounds[number] = (one, now.last_successful_round)
                    world.created.append(one.uid)
            case RetryRound(failed, tries):
                yield
                if note != (failed.number, tries):
                    if world.version != version:
                        continue  # conflict: the status changed after it was read
                    world.note, world.version = (failed.number, tries), version + 1
                yield
                if (
                    failed.number in world.rounds
                    and world.rounds[failed.number][0].uid == failed.uid
                ):
                    del world.rounds[failed.number]
            case Wait(running):
                yield
                if world.version == version and not world.ended_uids & set(world.created[begun:]):
                    world.note = attempt_to_record(running.number, running.tries, note)
                    world.version += 1
            case Finish() | Fail():
                yield "ended"
        yield


@pytest.mark.parametrize(
    "policy", [{}, {"onRoundFailure": "Skip"}, RETRY], ids=["stop", "skip", "retry"]
)
@pytest.mark.parametrize("history", [0, 2])
@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.soak) for n in range(3, 25))]
)
def test_random_walk(policy, history, seed):
    """Two operators restart at random, while rounds fail or are deleted."""
    choose = random.Random(seed)
    spec = ReadOnce(parsed(rounds=8, history=history, **policy))
    world = World(choose, spec)
    operators = [operator(world), operator(world)]
    who = 0
    for _ in range(900):
        if choose.random() < 0.25:  # otherwise the other operator stays paused
            who = choose.randrange(2)
        if choose.random() < 0.05:
            operators[who] = operator(world)
        next(operators[who])
        if choose.random() < 0.25:
            world.end_round()
        if choose.random() < 0.02:
            world.delete_round()
        running = [one for one, _ in world.rounds.values() if one.end is None]
        now = series_progress(spec, world.ended)
        assert len([one for one in running if one.number >= (now.current or 99)]) <= 1
    for who in (0, 1):  # without further faults, the series must end
        operators[who] = operator(world)
    for _ in range(200):
        if "ended" in [next(operators[0]) for _ in range(8)]:
            break
        world.end_round()
    else:
        pytest.fail(f"it does not end: {world.rounds} {world.note} {world.runs}")
    now = series_progress(spec, world.ended)
    done = [number for number, _, end, _ in world.runs if end is SUCCEEDED]
    assert done == sorted(set(done)), "no round succeeded twice, and all did in order"
    befores = [before for _, before, end, _ in world.runs if end is SUCCEEDED]
    assert befores == [None, *done][: len(done)], "each round starts from the last successful one"
    reached = (now.current or spec.last_round + 1) - 1
    assert sorted([*done, *now.skipped]) == list(range(1, reached + 1)), "no round was missed"
    for number in range(1, 9):
        failures = [tries for one, _, end, tries in world.runs if (one, end) == (number, FAILED)]
        assert failures == list(range(1, len(failures) + 1)), "every try is counted once"
        assert len(failures) <= spec.tries
        if now.current == number and world.rounds.get(number):
            assert len(failures) == spec.tries, "it failed only after all its tries"


COLLECTING = {"is_collecting": True, "opened": 0.0}
OLD_SECRET = {"credentials_secret_name": "old"}


@pytest.mark.parametrize(
    ("store", "state", "suspend", "action"),
    [
        (OLD_SECRET, COLLECTING, False, Reconnect),
        ({"endpoint": "http://old.test"}, COLLECTING, False, Reconnect),
        ({"ca_secret_name": "old"}, COLLECTING, False, Reconnect),
        (OLD_SECRET, {"blocked_by": Reason.STORE_DENIED}, True, Reconnect),
        (OLD_SECRET, COLLECTING, True, Wait),
        (OLD_SECRET, {"is_collecting": False}, False, Wait),
        ({}, {"blocked_by": Reason.STORE_DENIED}, False, Wait),
    ],
)
def test_round_with_old_store_settings_keeps_its_attempt(store, state, suspend, action):
    current = parsed(suspend=suspend)
    spec = current.round(2, 1)
    spec = replace(spec, store=replace(spec.store, **store))
    round_ = replace(owned(2, tries=2), spec=spec, **state)
    assert next_action(current, AT_2, {2: round_}, (2, 2)) == action(round_)


@pytest.mark.parametrize(
    ("added_mib", "blocked_by", "suspend", "action"),
    [
        (1, Reason.DISK_UNUSABLE, False, Resize),
        (1, Reason.FEATURE_DISABLED, False, Resize),
        (1, Reason.FUNCTION_OUTDATED, False, Resize),
        (-1, Reason.FUNCTION_TOO_SMALL, False, Resize),
        (0, Reason.DISK_UNUSABLE, False, Wait),
        (1, Reason.DISK_UNUSABLE, True, Wait),
        (1, Reason.STORE_UNREACHABLE, False, Wait),
        (1, None, False, Wait),
        (1, Reason.FUNCTIONS_NOT_STARTING, False, Resize),
        (1, Reason.PULL_SECRET_MISSING, False, Wait),
        (1, Reason.NO_PROGRESS, False, Wait),
    ],
)
def test_new_memory_reaches_only_a_round_that_waits_for_its_platform(
    added_mib, blocked_by, suspend, action
):
    current = parsed(suspend=suspend)
    spec = current.round(2, 1)
    earlier = replace(spec.function, memory_mib=spec.function.memory_mib - added_mib)
    round_ = replace(owned(2, tries=2), spec=replace(spec, function=earlier), blocked_by=blocked_by)
    assert next_action(current, AT_2, {2: round_}, (2, 2)) == action(round_)


def test_new_memory_keeps_the_shards_of_functions_that_have_stopped_starting():
    spec = parsed().round(2, 1)
    spec = replace(spec, function=replace(spec.function, memory_mib=128))
    state = {"blocked_by": Reason.FUNCTIONS_NOT_STARTING, "has_finished_shards": True}
    round_ = replace(owned(2, tries=2), spec=spec, **state)
    assert next_action(parsed(), AT_2, {2: round_}, (2, 2)) == Wait(round_)
