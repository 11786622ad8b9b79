"""Edits of its file and restarts steer a series under ``run``."""

import json
import time

import pytest
from support.live_run import LiveRun
from support.member_series import access_document, evaluate_current_model, invite, with_members
from support.memory_store import MemoryStore
from support.round_kit import keys_under, tensors, upload
from support.series_kit import fill, outputs, pointer, send_loss, series

from gradsharding._tools.reports.reader import SeriesReader
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import ALL_DISCARDED, parse_series
from gradsharding.errors import ResourceError

COLLECTING = SeriesState.COLLECTING


@pytest.fixture
def bucket():
    with MemoryStore(min_part=4096) as store:
        yield store.bucket("federation")


@pytest.fixture
def run(bucket, tmp_path):
    with LiveRun(bucket, tmp_path) as live:
        yield live


def deliver(bucket, number, names="012"):
    for index, name in enumerate(names):
        values = tensors(10 * number + index)
        upload(bucket, f"{name}.safetensors", values, prefix=f"digits/{number}/updates/")


def test_suspension_lets_the_round_end_and_holds_the_next(bucket, run):
    fill(bucket, rounds=[2])
    run.start(series(rounds=2)).until_pointer(COLLECTING, 1)
    run.save(series(rounds=2, suspend=True))
    run.until_said("suspend is now true")
    deliver(bucket, 1)
    assert "round 2" in run.until_said("paused:")
    assert outputs(bucket) == ["digits/1/model.safetensors"]
    assert keys_under(bucket, "digits/2/model") == []

    run.save(series(rounds=2))
    assert run.result().completed == 2


def test_paused_series_serves_its_members_and_can_be_ended(bucket, run):
    fill(bucket, rounds=())
    names = ["north", "south"]
    invite(bucket, with_members(names), "south")
    run.start(with_members(names)).until_pointer(COLLECTING, 1)
    run.save(with_members(names, suspend=True))
    run.until_said("suspend is now true")
    deliver(bucket, 1, names)
    run.until_said("paused:")

    run.save(with_members(["north", "west"], suspend=True))
    run.until("the revocation", lambda: access_document(bucket, "south").get("revoked"))
    run.save(with_members(["north", "west"], suspend=True, rounds=1))
    assert run.result().completed == 1
    assert sum("paused:" in message for message in run.messages) == 1


def stored_deadline(run):
    def find():
        return [key for key in keys_under(run.bucket, "digits/1/") if "deadline" in key]

    [key] = run.until("the stored deadline", find)
    return key


def test_restart_announces_the_stored_deadline(bucket, run):
    fill(bucket, rounds=())
    first = run.start(series()).until_pointer(COLLECTING, 1)
    stored_deadline(run)
    run.stop()
    bucket.delete(["digits/latest.json"])
    assert run.start(series()).until_pointer(COLLECTING, 1).deadline == first.deadline


def test_restart_announces_a_new_deadline_for_an_overdue_round(bucket, run):
    fill(bucket, rounds=())
    first = run.start(series(rounds=1)).until_pointer(COLLECTING, 1)
    key = stored_deadline(run)
    run.stop()
    bucket.put(
        key, json.dumps(json.loads(bucket.get(key)) | {"started": time.time() - 900}).encode()
    )
    run.start(series(rounds=1))
    run.until(
        "a later deadline", lambda: run.until_pointer(COLLECTING, 1).deadline > first.deadline
    )
    deliver(bucket, 1)
    assert run.result().succeeded


def test_discard_abandons_the_open_round_and_ignores_one_that_has_not_started(bucket, run):
    fill(bucket, rounds=[1, 2])
    run.start(series(rounds=4)).until_pointer(COLLECTING, 3)
    run.save(series(rounds=4, discardedRounds=[4]))
    assert "round 4" in run.until_said("DiscardIgnored")

    run.save(series(rounds=4, discardedRounds=[2]))
    assert run.until_pointer(COLLECTING, 4).model.key == "digits/1/model.safetensors"
    assert "abandoned round 3" in run.until_said("went back")
    deliver(bucket, 4)
    result = run.result()
    assert [attempt.round for attempt in result.rounds] == [1, 2, 4]
    assert (result.completed, result.to_dict()["discarded"]) == (2, [2, 3])


def test_run_does_not_start_with_an_entry_for_a_later_round(bucket, run):
    fill(bucket)
    with pytest.raises(ResourceError, match="round 2"):
        run.start(series(discardedRounds=[2])).result()
    assert outputs(bucket) == []


@pytest.mark.soak  # tests/simulation covers the logic.
def test_series_waits_while_the_remaining_model_is_gone(bucket, run):
    fill(bucket)
    run.start(series()).result()
    bucket.delete(["digits/2/model.safetensors"])
    run.start(series(discardedRounds=[3]))
    assert "that of round 1" in run.until_said("ModelMissing")
    run.save(series(discardedRounds=[2, 3]))
    assert run.result().key == pointer(bucket).model.key == "digits/1/model.safetensors"

    result = run.start(series(discardedRounds=[1, 2, 3])).result()
    assert (result.succeeded, result.message) == (False, ALL_DISCARDED)


def test_discard_during_the_last_evaluations_changes_the_final_model(bucket, run):
    names = ["north", "south"]
    fill(bucket, rounds=())
    for number in (1, 2):
        deliver(bucket, number, names)
    run.start(with_members(names, rounds=2, evaluation={})).until_said("waiting for the evaluation")
    run.save(with_members(names, rounds=2, evaluation={}, discardedRounds=[2]))
    run.until("the remaining model", lambda: "/1/" in pointer(bucket).model.key)
    assert pointer(bucket).state is SeriesState.FINISHED


def patient(patience, **changes):
    return series(rounds=6, best={"metric": "loss", "mode": "Min", "patience": patience}, **changes)


def send_losses(bucket, losses):
    fill(bucket, rounds=())
    for number, loss in enumerate(losses, 1):
        send_loss(bucket, number, loss)


@pytest.mark.soak  # tests/simulation covers the logic.
def test_patience_finishes_the_series_until_it_is_raised(bucket, run):
    send_losses(bucket, [0.9, 1.0, 0.5, 0.5, 0.7, 0.1])
    result = run.start(patient(2)).result()
    assert (result.succeeded, result.completed, result.best.round) == (True, 5, 3)
    assert result.to_dict()["finished_early"] is True
    assert run.until_said("finished early") in result.message
    final = pointer(bucket)
    assert (final.state, final.round, final.model.key) == (SeriesState.FINISHED, 5, result.key)
    runtime = Runtime(open_buckets=lambda *_: (bucket, bucket))
    report = SeriesReader(parse_series(patient(2)), runtime).read()
    assert (report.state, len(report.rounds)) == ("Finished", 5)

    again = run.start(patient(2)).result()
    assert (again.finished_early, again.rounds, pointer(bucket)) == (True, (), final)
    longer = run.start(patient(3)).result()
    assert (longer.finished_early, longer.completed) == (False, 6)


def test_patience_ignores_discarded_rounds(bucket, run):
    send_losses(bucket, [0.5, 0.6, 0.7, 0.4, 0.45, 0.3])
    assert run.start(patient(2)).result().completed == 3
    result = run.start(patient(2, discardedRounds=[2])).result()
    assert (result.finished_early, result.key) == (False, "digits/6/model.safetensors")


def test_restart_finishes_the_round_that_had_started(bucket, run):
    send_losses(bucket, [0.5, 0.6])
    run.start(patient(2)).until_pointer(COLLECTING, 3)
    run.stop()
    send_loss(bucket, 3, 0.7)
    assert run.start(patient(1)).result().completed == 3


def test_better_final_evaluation_does_not_reopen_the_series(bucket, run):
    names = ["north", "south"]
    document = with_members(
        names, rounds=6, evaluation={}, best={"metric": "loss", "mode": "Min", "patience": 1}
    )
    fill(bucket, rounds=())
    run.start(document)
    for number, loss in ((1, 0.5), (2, 0.6)):
        run.until_pointer(COLLECTING, number)
        for name in names:
            evaluate_current_model(bucket, name, loss)
        deliver(bucket, number, names)
    run.until_pointer(SeriesState.FINISHED, 2)
    run.stop()
    for name in names:
        evaluate_current_model(bucket, name, 0.1)
    for _ in range(2):  # the first run freezes the evaluation, and the second one finds it
        result = run.start(document).result()
        assert result.finished_early
        assert result.best.model == result.key == "digits/2/model.safetensors"
