"""Take a series back with spec.discardedRounds, one step of its session at a time."""

import json
from dataclasses import replace

import pytest
from support.access_world import AGGREGATING, FAILED, FINISHED, POINTER, World, series
from support.memory_store import MemoryStore
from support.stepped_series import model_key, update_key

from gradsharding._coordinator.series.actions import (
    Abandon,
    CreateRound,
    Defer,
    OwnedRound,
    next_action,
)
from gradsharding._coordinator.series.history import round_spec
from gradsharding._coordinator.series.restart_record import read_restarts, restarts_key
from gradsharding._coordinator.series.session import SeriesBlocked
from gradsharding._coordinator.series.stepping.step import DeleteRound
from gradsharding._shared.documents.evaluation import Evaluation, ModelId, evaluation_key
from gradsharding._shared.documents.invitation import Revocation
from gradsharding._tools.session.round_choice import current_round, newest_committed
from gradsharding.api.pointer import Pointer
from gradsharding.api.restarts import Restart
from gradsharding.errors import ResourceError
from gradsharding.errors.reason import WarningCode

RECORD = "restarts/model.safetensors.series.json"
LOSS = {"metric": "loss", "mode": "Min"}


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def fedadam(**changes):
    template = dict(series().template)
    template["aggregation"] = {"method": "FedAdam"}
    template["output"] = template["output"] | {"statePrefix": "{round}/state/"}
    return series(template=template, **{"rounds": 9, **changes})


def play(world, session, *losses):
    """Complete one round per loss, and open the next one."""
    for loss in losses:
        world.open(session)
        session.maintain()
        world.commit(session, loss)
    world.open(session)
    return session.maintain()


def started(world, spec, *losses):
    session = world.session(spec)
    play(world, session, *losses)
    return session


def discard(session, *entries, **changes):
    session.update(replace(session.series, discarded_rounds=entries, **changes))
    return session.observe()


def pointer(world):
    return Pointer.from_json(world.bucket.get(POINTER), POINTER)


def action(session, *running):
    owned = {number: OwnedRound(number, "uid", 1, None) for number in running}
    return next_action(session.series, session.progress, owned, (-1, 1))


def warning(summary, code):
    return next((found.message for found in summary.warnings if found.code == code), None)


def keys(world):
    return {info.key for info in world.bucket.list("")}


def test_series_continues_from_the_remaining_model_under_a_new_number(world):
    session = started(world, fedadam(), 1, 1, 1, 1)
    before = keys(world)
    progress = discard(session, 3)
    assert (progress.current, progress.last_successful_round) == (6, 2)
    assert (progress.succeeded, progress.skipped, progress.dropped) == (2, (), (3, 4, 5))
    assert json.loads(world.bucket.get(RECORD)) == {
        "version": 1,
        "entries": [3],
        "history": [{"round": 6, "model_round": 2, "discarded": [3, 4], "abandoned": [5]}],
    }
    assert isinstance(action(session, 5), Abandon)
    assert action(session) == CreateRound(6, 1)
    aggregation = session.start_round(resume=True).aggregation
    assert (aggregation.base.key, aggregation.state.prefix) == (model_key(2), "2/state/")
    assert play(world, session).warnings == ()
    now = pointer(world)
    assert (now.round, now.model.key, now.restart_round) == (6, model_key(2), 6)
    assert before <= keys(world)


@pytest.mark.parametrize("later_rounds", [0, 1])
@pytest.mark.parametrize("is_record_deleted", [False, True])
def test_new_runner_reaches_the_same_position(world, later_rounds, is_record_deleted):
    session = started(world, fedadam(), 1, 1, 1)
    discard(session, 3)
    play(world, session, *[1] * later_rounds)
    body = world.bucket.get(RECORD)
    if is_record_deleted:
        world.bucket.delete([RECORD])
    assert world.session(session.series).observe() == session.progress
    assert world.bucket.get(RECORD) == body


def test_abandoned_round_that_commits_afterwards_does_not_count(world):
    slow = started(world, fedadam(), 1, 1, 1)
    session = world.session(fedadam(discardedRounds=[3]))
    session.observe()
    world.commit(slow)
    assert world.bucket.stat(model_key(4)) is not None
    for runner in (slow, world.session(session.series)):
        progress = runner.observe()
        assert (progress.current, progress.last_successful_round) == (5, 2)
    assert newest_committed(fedadam(), world.bucket) == 2
    assert current_round(fedadam(), world.bucket, 2) == 5
    assert round_spec(fedadam(), world.bucket, 5).aggregation.base.key == model_key(2)


def test_round_that_a_slow_runner_starts_from_a_dropped_model_is_dropped_too(world):
    slow = started(world, fedadam(), 1, 1, 1)
    world.commit(slow)
    slow.observe()
    session = world.session(fedadam(discardedRounds=[3]))
    assert session.observe().current == 5
    world.commit(slow)
    progress = session.observe()
    assert (progress.current, progress.last_successful_round) == (6, 2)
    assert session.series.restarts.latest == Restart(6, 2, (5,))


def test_series_goes_back_twice(world):
    session = started(world, fedadam(), 1, 1, 1)
    discard(session, 3)
    play(world, session, 1)
    progress = discard(session, 2, 3, 4)
    assert (progress.current, progress.last_successful_round, progress.succeeded) == (7, 1, 1)
    assert session.series.restarts.latest == Restart(7, 1, (2, 5), (6,))


def test_discarding_the_open_round_only_abandons_it(world):
    session = started(world, fedadam(), 1)
    discard(session, 2)
    assert session.series.restarts.history == (Restart(3, 1, (), (2,)),)


def test_discarding_a_skipped_round_changes_nothing(world):
    session = started(world, fedadam(onRoundFailure="Skip"), 1)
    world.commit(session, has_update=False)
    play(world, session, 1)
    progress = discard(session, 2)
    assert (progress.current, progress.skipped, progress.dropped) == (4, (2,), ())
    progress = discard(session, 2, 3)
    assert (progress.current, progress.skipped, progress.succeeded) == (5, (2,), 1)


def test_discarding_the_first_round_returns_to_the_initial_model(world):
    session = started(world, fedadam(), 1, 1)
    discard(session, 1)
    aggregation = session.start_round(resume=True).aggregation
    assert (aggregation.base.key, aggregation.state) == (model_key(0), None)
    play(world, session, 1)
    assert (session.progress.last_successful_round, session.progress.succeeded) == (4, 1)


@pytest.mark.parametrize(
    ("entry", "changes", "cause"),
    [
        (4, {}, "has not started"),
        (0, {}, "begins with round 1"),
        (1, {"initialModel": None}, "no spec.initialModel"),
    ],
)
def test_entry_that_cannot_be_applied_is_reported_and_the_series_continues(
    world, entry, changes, cause
):
    session = started(world, series(**changes), 1, 1)
    with pytest.raises(ResourceError, match=f"round {entry}.*{cause}"):
        session.check_discards(replace(session.series, discarded_rounds=(entry,)))
    assert discard(session, entry).current == 3
    assert cause in warning(session.maintain(), WarningCode.DISCARD_IGNORED)
    assert world.bucket.stat(RECORD) is None


def test_early_entry_abandons_its_round_once_that_starts(world):
    session = started(world, fedadam(discardedRounds=[2]), 1)
    assert session.observe().dropped == (2,)
    assert session.maintain().warnings == ()


def test_removed_entry_still_applies(world):
    session = started(world, fedadam(), 1, 1)
    discard(session, 2)
    forgetful = world.session(fedadam())
    with pytest.raises(ResourceError, match="must still list round 2"):
        forgetful.check_discards(forgetful.series)
    assert forgetful.observe().last_successful_round == 1
    assert RECORD in warning(forgetful.maintain(), WarningCode.DISCARD_IGNORED)


def test_damaged_record_blocks_the_series_but_not_revocations(world):
    invitation = world.invite("south")
    session = started(world, fedadam(), 1, 1)
    discard(session, 2)
    world.bucket.put(RECORD, b'{"version": 1, "entries": [2], "history": [{"round": "4"}]}')
    blocked = world.session(fedadam(members=["north"], discardedRounds=[2]))
    with pytest.raises(SeriesBlocked, match=RECORD):
        blocked.observe()
    assert isinstance(world.read(invitation), Revocation)


def test_record_outlives_a_move_of_the_first_round(world):
    session = started(world, fedadam(), 1, 1, 1)
    discard(session, 3)
    moved = fedadam(firstRound=3, initialModel={"key": model_key(2)}, discardedRounds=[3])
    assert restarts_key(moved) == RECORD
    resumed = world.session(moved)
    assert (resumed.observe().current, resumed.progress.last_successful_round) == (5, None)
    assert resumed.start_round(resume=True).aggregation.state.prefix == "2/state/"


def test_lost_state_starts_from_zeros_with_a_warning(world):
    session = started(world, fedadam(retention={"rounds": 2}, best=LOSS), 5, 1, 5, 5)
    assert model_key(1) in keys(world)
    discard(session, 2)
    aggregation = session.start_round(resume=True).aggregation
    assert (aggregation.base.key, aggregation.state) == (model_key(1), None)
    assert "round 1" in warning(session.maintain(), WarningCode.STATE_RESET)
    play(world, session, 1)
    assert session.start_round(resume=True).aggregation.state.prefix == "6/state/"
    assert world.session(session.series).observe().last_successful_round == 6


def test_lost_model_holds_the_series_and_stops_pruning(world):
    session = started(world, fedadam(retention={"rounds": 2}, best=LOSS), 5, 1, 5, 5, 5, 5)
    before = keys(world)
    discard(session, 4)
    deferred = action(session)
    assert isinstance(deferred, Defer)
    assert model_key(3) in deferred.cause
    assert "round 1 (discard round 2), the initial model (discard round 1)" in deferred.cause
    world.step(session)
    assert pointer(world).state is AGGREGATING
    assert before <= keys(world)
    discard(session, 2, 4)
    assert action(session) == CreateRound(8, 1)


def test_restored_model_releases_the_series(world):
    session = started(world, fedadam(), 1, 1)
    model = world.bucket.get(model_key(1))
    world.bucket.delete([model_key(1)])
    assert discard(session, 2).missing_model
    world.bucket.put(model_key(1), model)
    assert session.observe().missing_model is None


def test_retention_waits_for_a_new_entry(world):
    session = started(world, fedadam(retention={"rounds": 2}), 1, 1)
    world.commit(session)
    session.observe()
    session.update(replace(session.series, discarded_rounds=(2,)))
    world.step(session)
    assert session.observe().missing_model is None


def test_dropped_rounds_take_no_retention_slots_and_expire_later(world):
    def models():
        return [number for number in range(1, 9) if model_key(number) in keys(world)]

    session = started(world, fedadam(retention={"rounds": 2}), 1, 1, 1)
    discard(session, 3)
    play(world, session, 1)
    assert models() == [2, 3, 5]
    play(world, session, 1)
    assert models() == [5, 6]


def test_best_ignores_discarded_models(world):
    session = started(world, fedadam(best=LOSS), 5, 4, 3, 1)
    assert pointer(world).best.key == model_key(3)
    discard(session, 3)
    assert play(world, session).best.model == model_key(2)  # scored in round 3's updates
    assert pointer(world).best.key == model_key(2)
    assert play(world, session, 3).best.model == model_key(2)


def test_best_stays_within_rounds_that_were_lowered_after_going_back(world):
    session = started(world, fedadam(best=LOSS), 5, 4, 3, 1)
    discard(session, 4)
    discard(session, 3, 4, rounds=2)
    assert play(world, session).best.model == model_key(1)


def test_evaluations_of_discarded_models_neither_rank_nor_delay(world):
    def evaluate(loss, *members):
        now = pointer(world)
        scores = Evaluation(ModelId(now.model.key, now.model.etag), {"loss": loss})
        for member in members:
            world.bucket.put(evaluation_key(now.evaluation, member), scores.to_json())
        world.clock.now += 6
        session.renew_access()

    session = started(world, fedadam(best=LOSS, evaluation={}))
    for loss in (5, 4, 1):
        evaluate(loss, "north", "south")
        play(world, session, 9)
    assert session.maintain().best.model == model_key(2)
    discard(session, 2)
    assert play(world, session).best.model == model_key(1)
    play(world, session, 9)
    assert session.awaited_evaluations == ("north", "south")
    evaluate(3, "north", "south")
    assert session.awaited_evaluations is None
    assert session.maintain().best.model == model_key(5)


def test_finished_series_goes_back_and_continues_with_more_rounds(world):
    invitation = world.invite("north")
    session = started(world, fedadam(rounds=3), 1, 1, 1)
    discard(session, 2)
    world.open(session)
    assert (pointer(world).state, pointer(world).model.key) == (FINISHED, model_key(1))
    assert model_key(1) in world.reads(invitation)
    discard(session, 2, rounds=4)
    play(world, session, 1)
    assert (pointer(world).state, pointer(world).model.key) == (FINISHED, model_key(4))
    assert discard(session, 1, 2).succeeded == 0
    world.step(session)
    assert (pointer(world).state, pointer(world).round) == (FAILED, 4)


def test_suspended_series_closes_the_abandoned_round(world):
    invitation = world.invite("north")
    session = started(world, fedadam(), 1, 1)
    discard(session, 2, suspend=True)
    assert action(session) == Defer(4)
    abandoned = OwnedRound(3, "uid", 1, None, is_collecting=True)
    assert world.step(session, abandoned).command == DeleteRound(abandoned)
    assert (pointer(world).state, pointer(world).model.key) == (AGGREGATING, model_key(1))
    assert model_key(1) in world.reads(invitation)


def test_unfinished_output_of_an_abandoned_round_is_aborted(world):
    session = started(world, fedadam(), 1)
    world.bucket.create_upload(model_key(2))
    discard(session, 1)
    session.maintain()
    assert not world.bucket.list_uploads(model_key(2))


def test_no_update_from_before_the_restart_counts_late(world):
    session = started(world, fedadam(lateUpdates={"maxStaleness": 3}), 1, 1)
    world.bucket.put(update_key(3, "south"), world.bucket.get(update_key(2, "north")))
    discard(session, 2)
    play(world, session, 1, 1)
    for number in (4, 5):
        manifest = json.loads(world.bucket.get(f"{model_key(number)}.manifest.json"))
        assert [row["key"] for row in manifest["participants"]] == [update_key(number, "north")]
        assert round_spec(session.series, world.bucket, number).digest() in json.dumps(manifest)
    window = session.start_round(resume=True).late_updates
    assert [earlier.round for earlier in window.rounds] == [4, 5]


def test_ignored_initial_model_is_reported(world):
    started(world, fedadam(), 1, 1, 1)
    assert not warning(play(world, world.session(fedadam())), WarningCode.INITIAL_MODEL_IGNORED)
    moved = world.session(fedadam(firstRound=3, initialModel={"key": model_key(2)}))
    assert "spec.discardedRounds" in warning(play(world, moved), WarningCode.INITIAL_MODEL_IGNORED)
    discard(moved, 3)
    assert not warning(play(world, moved), WarningCode.INITIAL_MODEL_IGNORED)
    assert pointer(world).model.key == model_key(2)


def test_two_runners_record_one_restart(world):
    started(world, fedadam(), 1, 1)
    first, second = (world.session(fedadam(discardedRounds=[2])) for _ in range(2))

    def overtake(operation, key):
        if (operation, key) == ("put_new", RECORD):
            world.store.before = lambda *_: None
            play(world, second, 1)

    world.store.before = overtake
    assert first.observe().last_successful_round == 4
    assert read_restarts(first.series, world.bucket).history == (Restart(4, 1, (2,), (3,)),)
