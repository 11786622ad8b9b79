"""Edits of its file and restarts steer a series under ``run``."""

import json
import time

import pytest
from support.live_run import LiveRun
from support.member_series import access_document, invite, with_members
from support.memory_store import MemoryStore
from support.round_kit import keys_under, tensors, upload
from support.series_kit import fill, outputs, series

from gradsharding.api.pointer import SeriesState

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
