"""A task stops before the credentials that signed its URLs expire."""

import threading
import time
from datetime import UTC, datetime, timedelta
from math import inf

import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import MANY_PARTS, Clock, assert_mean, make_round, run, spec, tensors, upload
from support.scripted_server import refusal

from gradsharding._coordinator.execution.task_budget import (
    CredentialWatch,
    budget,
    budget_before_expiry,
)
from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._shared.store.credentials import Credentials
from gradsharding.errors.reason import Reason

TIMEOUT = 900
LAMBDA_STARTUP = 120.0
LIFETIME = timedelta(seconds=1080)
EXPIRED = refusal("ExpiredToken", 400)


def ending_at(unix_time):
    return Credentials("key", "secret", "token", datetime.fromtimestamp(unix_time, UTC))


@pytest.fixture
def updates(bucket):
    delivered = [(tensors(seed, elements=38_000), 10) for seed in range(2)]
    for number, (values, examples) in enumerate(delivered):
        upload(bucket, f"{number}.safetensors", values, examples)
    return delivered


def long_round(bucket):
    """Return a round of one shard with about 37 parts."""
    wanted = spec(function_shards=1, function_timeoutSeconds=TIMEOUT)
    return make_round(bucket, wait=False, spec=wanted, tuning=MANY_PARTS)


def slow_platform(bucket, monkeypatch, seconds_left, seconds_per_read):
    """Let each read take virtual time, and deny a task's URLs after ``seconds_left`` of it."""
    reads = []
    real_monotonic = time.monotonic
    bucket.store.credentials = ending_at(time.time() + seconds_left)

    def elapsed():
        return len(reads) * seconds_per_read

    def intercept(method):
        if method == "GET":
            reads.append(method)
        return EXPIRED if elapsed() > seconds_left else None

    def monotonic():
        # Only the invocation's thread may see the jumps, or its watchdog would cut requests off.
        is_invocation = threading.current_thread().name.startswith("asyncio_")
        return real_monotonic() + (elapsed() if is_invocation else 0)

    monkeypatch.setattr(time, "monotonic", monotonic)
    bucket.store.intercept = intercept
    return InlinePlatform(bucket.origin, lambda _task, _number: reads.clear())


@pytest.mark.parametrize(("seconds_left", "seconds_per_read"), [(600, 15), (15, 1)])
def test_shard_that_outlasts_its_credentials_keeps_its_parts(
    bucket, updates, monkeypatch, seconds_left, seconds_per_read
):
    platform = slow_platform(bucket, monkeypatch, seconds_left, seconds_per_read)
    finished = run(long_round(bucket), platform)
    assert finished.succeeded, finished
    assert_mean(bucket, updates)
    first_parts = [task.parts[0].number for task in platform.tasks]
    assert len(first_parts) == len(set(first_parts)) > 1


def test_part_that_outlasts_its_credentials_fails_the_round(bucket, updates, monkeypatch):
    platform = slow_platform(bucket, monkeypatch, seconds_left=600, seconds_per_read=400)
    finished = run(long_round(bucket), platform)
    assert finished.reason is Reason.STORE_DENIED
    assert "ExpiredToken" in finished.message
    assert "last longer" in finished.message
    assert len(platform.tasks) == 2


@pytest.mark.parametrize("seconds_left", [inf, 3600, 1080, 0, -3600])
def test_lasting_credentials_or_a_past_expiration_leave_the_whole_budget(seconds_left):
    assert budget_before_expiry(TIMEOUT, LIFETIME, seconds_left) == budget(TIMEOUT) == 810


@pytest.mark.parametrize(
    ("seconds_left", "expected"), [(900, 648), (300, 135), (100, 45), (20, 5), (19, 0)]
)
def test_budget_ends_before_the_credentials(seconds_left, expected):
    assert budget_before_expiry(TIMEOUT, LIFETIME, seconds_left) == expected


def test_short_timeout_is_never_exceeded():
    assert budget_before_expiry(10, timedelta(seconds=190), 180) == budget(10)


@pytest.mark.parametrize(("store_lead", "expected"), [(0, 600), (200, 400), (-200, 600)])
def test_expiration_is_judged_by_the_later_clock(bucket, store_lead, expected):
    clock = Clock()
    bucket.store.credentials = ending_at(clock.now + 600)
    bucket.clock_offset = timedelta(seconds=store_lead)
    assert CredentialWatch(clock).seconds_left([bucket], LIFETIME) == expected


@pytest.mark.parametrize(
    ("pause", "finished_parts", "warnings"), [(301, 0, 1), (301, 1, 0), (30, 0, 0)]
)
def test_only_a_part_that_outlasted_its_credentials_causes_a_warning(
    bucket, updates, caplog, pause, finished_parts, warnings
):
    round_ = long_round(bucket)
    steps = (round_.reconcile(Calls()) for _ in range(5))
    step = next(step for step in steps if step.missing)
    clock = Clock()
    watch = CredentialWatch(clock)
    keys = round_.context.keys
    build = TaskBuilder(keys, bucket, bucket, TIMEOUT, LAMBDA_STARTUP, credentials=watch)

    for number in range(3):
        bucket.store.credentials = ending_at(clock.now + 300)
        build(step.plan, 0, step.missing[0][number * finished_parts :], step.sizing)
        clock.now += pause

    assert [record.args for record in caplog.records] == [(0, 300)] * warnings
