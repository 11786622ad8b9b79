"""The local series loop: retries of rounds, outages of the store, and backoff."""

import asyncio

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import SMALL, SOON, keys_under
from support.series_kit import POINTER, fill, outputs, pointer, series
from support.sleep_clock import Clock

from gradsharding._coordinator.execution.store_retries import STORE_TRIES
from gradsharding._coordinator.rounds.state.step import Finished
from gradsharding._coordinator.series.pointer.writer import MAX_UNEXPLAINED
from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._tools.running.rounds import run_on_platform
from gradsharding._tools.running.series_loop import SeriesRun
from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import parse_series
from gradsharding.errors import ResourceError, StoreRefused, StoreUnreachable
from gradsharding.errors.reason import Reason


@pytest.fixture
def bucket():
    with MemoryStore(min_part=4096) as store:
        yield store.bucket("federation")


def run(bucket, messages=None, on_round=lambda _result: None, awaits_store=False, **changes):
    """Run a series of two rounds, and return its end and its backoff pauses."""
    clock = Clock()

    async def one(spec, _unusable, on_step):
        return await run_on_platform(
            spec,
            bucket,
            bucket,
            InlinePlatform(bucket.origin),
            True,
            lambda step, _calls: on_step(step),
            tuning=SMALL,
            timing=SOON,
            leaves_cleanup=True,
        )

    notify = (messages if messages is not None else []).append
    runs = SeriesRun(
        SeriesSession(parse_series(series(rounds=2, **changes)), bucket, bucket, bucket),
        one,
        notify,
        on_round,
        sleep=clock.sleep,
        awaits_store=awaits_store,
    )
    return asyncio.run(runs.run()), clock.slept


def outage(bucket, operation, key, times, states=()):
    """Fail an operation on a key this many times, while the pointer is in one of the states."""
    left = [times]

    def before(op, where):
        if left[0] and op.startswith(operation) and where == key:
            if states and (not bucket.stat(POINTER) or pointer(bucket).state not in states):
                return
            left[0] -= 1
            raise StoreUnreachable("no connection")

    bucket.store.before = before
    return left


@pytest.mark.parametrize("states", [(), ("Collecting",), ("Aggregating",)], ids=str)
def test_pointer_write_is_retried_with_backoff(bucket, states):
    fill(bucket)
    left, messages = outage(bucket, "put", POINTER, STORE_TRIES, states), []
    end, slept = run(bucket, messages)
    bucket.store.before = lambda op, key: None
    assert left == [0]
    assert slept == [1, 2, 4, 8, 16, 30, 30, 30]
    assert sum("no connection" in message for message in messages) == 1
    assert end.failure is None
    assert [row.reason for row in end.rounds] == ["Succeeded"] * 2
    assert (pointer(bucket).state, pointer(bucket).round) == (SeriesState.FINISHED, 2)


def test_outage_at_start_of_later_round_is_retried(bucket):
    """A round does not retry its first reconciliation, so the series has to."""
    fill(bucket)
    left = outage(bucket, "get", "digits/2/model.safetensors.manifest.json", 3, ("Collecting",))
    end, slept = run(bucket)
    assert left == [0]
    assert slept
    assert [row.reason for row in end.rounds] == ["Succeeded"] * 2


def test_long_outage_ends_run_and_series_resumes(bucket):
    fill(bucket)
    outage(bucket, "put", POINTER, STORE_TRIES + 1, ("Aggregating",))
    with pytest.raises(StoreUnreachable):
        run(bucket)
    bucket.store.before = lambda op, key: None
    assert outputs(bucket) == ["digits/1/model.safetensors"]
    end, slept = run(bucket)
    assert ([row.round for row in end.rounds], slept) == ([2], [])


def working_objects(bucket):
    return [key for key in keys_under(bucket, "digits/") if ".round/" in key]


def test_cleanup_follows_the_announcement(bucket):
    fill(bucket)
    announced = []

    def before(operation, key):
        if operation == "delete" and "/plan.json" in key:
            announced.append((pointer(bucket).round, pointer(bucket).state))

    bucket.store.before = before
    run(bucket)
    assert announced == [(2, SeriesState.COLLECTING), (2, SeriesState.FINISHED)]
    assert working_objects(bucket) == []


def test_run_that_stops_before_the_announcement_cleans_up(bucket):
    fill(bucket)

    def stop(_result):
        assert working_objects(bucket)
        raise InterruptedError

    with pytest.raises(InterruptedError):
        run(bucket, on_round=stop)
    assert working_objects(bucket) == []


def test_first_request_is_not_retried(bucket):
    outage(bucket, "stat", POINTER, 1)
    with pytest.raises(StoreUnreachable):
        run(bucket)


@pytest.mark.parametrize(
    ("operation", "header"), [("put_new", "If-None-Match"), ("put_over", "If-Match")]
)
def test_rejected_pointer_writes_end_series(bucket, operation, header):
    fill(bucket)
    write, attempts = getattr(bucket, operation), []

    def reject(key, *arguments):
        if key != POINTER:
            return write(key, *arguments)
        attempts.append(key)
        return False

    setattr(bucket, operation, reject)
    with pytest.raises(StoreRefused, match=f"{header} .*{POINTER}.*server pool") as raised:
        run(bucket)
    assert raised.value.code == "PreconditionFailed"
    # A round that is running continues, and its end is worth one more attempt.
    assert len(attempts) in (MAX_UNEXPLAINED, MAX_UNEXPLAINED + 1)


@pytest.mark.parametrize(
    ("policy", "attempts", "failed", "state"),
    [
        ({}, [1], 1, SeriesState.FAILED),
        ({"onRoundFailure": "Retry", "retries": 2}, [1, 1, 1], 1, SeriesState.FAILED),
        ({"onRoundFailure": "Skip"}, [1, 2], None, SeriesState.FINISHED),
    ],
    ids=["stop", "retry", "skip"],
)
def test_failure_policy(bucket, policy, attempts, failed, state):
    fill(bucket, spoil=[1])
    strict = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
    end, slept = run(bucket, template=strict, **policy)
    assert [result.round for result in end.rounds] == attempts
    assert (end.failure and end.failure.round, pointer(bucket).state) == (failed, state)
    assert slept == []


def test_suspended_series_sends_no_request(bucket):
    bucket.store.before = lambda op, key: pytest.fail(f"{op} {key}")
    with pytest.raises(ResourceError, match=r"spec\.suspend"):
        run(bucket, suspend=True)


def test_success_without_manifest_backs_off(bucket):
    fill(bucket, rounds=())
    clock, outcomes = Clock(), [True] * 4 + [False]

    async def run_round(_spec, _unusable, _on_step):
        succeeded = outcomes.pop(0)
        return Finished(succeeded, Reason.SUCCEEDED if succeeded else Reason.QUORUM_NOT_MET, "", {})

    loop = SeriesRun(
        SeriesSession(parse_series(series()), bucket, bucket, bucket),
        run_round,
        print,
        sleep=clock.sleep,
    )
    assert asyncio.run(loop.run()).failure.round == 1
    assert clock.slept == [0.1, 0.2, 0.4]
