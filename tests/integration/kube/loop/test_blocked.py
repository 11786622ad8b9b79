"""Conditions, Events and the time limit of rounds whose functions do not start."""

import asyncio

from support.inline_platform import InlinePlatform
from support.operator_series import Training
from support.round_kit import NO_PAUSES, OUTPUT, tensors, upload

from gradsharding._coordinator.platforms.base import Throttled, not_starting
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding.errors.reason import Reason

QUOTA = "FailedCreate: exceeded quota: pods"


class Cluster:
    """Holds invocations back while ``trouble`` is set."""

    def __init__(self, world, wait_reason):
        self.trouble = wait_reason
        cluster = self

        class Waiting(InlinePlatform):
            @property
            def trouble(self):
                return cluster.trouble

            async def invoke(self, task, attempt):
                while cluster.trouble:
                    await asyncio.sleep(0.01)
                return await super().invoke(task, attempt)

        world.wiring = {
            "choose_platform": lambda *_: lambda *_: Waiting(world.operators[-1].store.origin),
            # Only the platform's wait reason can trigger a reconciliation while invocations wait.
            "round_timing": Timing(0.05, 3600.0, 0.05, 0.001),
        }


def events(world, last, kind="AggregationRound"):
    """Wait for the Event with the reason ``last``; return all as (type, reason)."""

    def posted():
        found = [e for e in world.cluster.all("events") if e["involvedObject"]["kind"] == kind]
        rows = [(event["type"], event["reason"]) for event in found]
        return rows if last in rows else None

    return world.cluster.wait(posted, f"the Event {last}")


def until_message(world, text):
    world.cluster.wait(lambda: text in (world.condition("Succeeded") or {}).get("message", ""))


def test_blocked_round_fails_with_cause(world):
    Cluster(world, not_starting(QUOTA))
    world.operator(function_start_seconds=0.5)
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    assert QUOTA in world.wait_for_end("False", "FunctionsNotStarting")["message"]
    assert world.bucket.list_uploads(OUTPUT) == []
    (_, failed) = world.cluster.wait(
        lambda: found if len(found := world.events("FunctionsNotStarting")) == 2 else None
    )
    assert failed["message"] == world.condition("Succeeded")["message"]


def test_recurring_block_and_restart_add_no_events(world):
    cluster = Cluster(world, not_starting(QUOTA))
    operator = world.operator()
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    for number in range(3):
        cluster.trouble = (Reason.REDUCING, f"starting {number}")
        until_message(world, f"starting {number}")
        assert world.condition("Succeeded")["reason"] == "Reducing"
        cluster.trouble = not_starting(f"{QUOTA} {number}")
        until_message(world, f"{QUOTA} {number}")
    events(world, ("Warning", "FunctionsNotStarting"))
    operator.stop()
    cluster.trouble = not_starting("after the restart")
    world.operator()
    until_message(world, "after the restart")
    cluster.trouble = None
    world.wait_for_end("True", "Succeeded")
    world.check_success([1, 2])
    assert events(world, ("Normal", "Succeeded")) == [
        ("Normal", "Planned"),
        ("Warning", "FunctionsNotStarting"),
        ("Normal", "Succeeded"),
    ]


def test_round_on_fewer_pods_outlives_limit(world):
    cluster = Cluster(world, (Reason.REDUCING, QUOTA))
    world.operator(function_start_seconds=0)
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    until_message(world, QUOTA)
    cluster.trouble = None
    world.wait_for_end("True", "Succeeded")


def test_many_retries_and_rejections_are_one_event_each(world):
    def script(task, number):
        if number <= 12:
            raise Throttled("no capacity")

    world.script = script
    world.operator(wiring={"pauses": NO_PAUSES})
    world.upload(1, 2)
    for name in ("bad-1", "bad-2"):
        upload(world.bucket, f"{name}.safetensors", tensors(1, 2400), -1)
    world.apply(updates_maxCount=2)
    world.wait_for_end("True", "Succeeded")
    assert world.get()["status"]["shards"]["retried"] == 12
    assert events(world, ("Normal", "Succeeded")) == [
        ("Warning", "UpdatesRejected"),
        ("Normal", "Planned"),
        ("Warning", "Retrying"),
        ("Normal", "Succeeded"),
    ]
    assert "bad-1.safetensors" in world.events("UpdatesRejected")[0]["message"]
    assert "Throttled: no capacity" in world.events("Retrying")[0]["message"]


def test_series_reports_blocked_round_once(world):
    cluster, training = Cluster(world, not_starting(QUOTA)), Training(world)
    world.operator()
    training.send(1)
    training.apply(rounds=1)
    for _ in range(2):
        cluster.trouble = not_starting(QUOTA)
        blocked = training.until("FunctionsNotStarting")
        assert blocked["status"] == "Unknown"
        assert "digits-1" in blocked["message"]
        assert QUOTA in blocked["message"]
        cluster.trouble = (Reason.REDUCING, "starting")
        training.until("Aggregating")
    cluster.trouble = None
    training.until("Finished")
    assert events(world, ("Normal", "Finished"), "AggregationSeries") == [
        ("Normal", "Started"),
        ("Warning", "FunctionsNotStarting"),
        ("Normal", "Finished"),
    ]
