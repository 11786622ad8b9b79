"""The retry policy for each kind of invocation result."""

import re

import pytest

from gradsharding._coordinator.execution.retries import Limits, Pauses, ShardState, after
from gradsharding._coordinator.planning.sizing.memory import Sizing, lower
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    OutOfMemory,
    Throttled,
    TimedOut,
    Unreachable,
)
from gradsharding_reducer.task import Outcome, ReduceResult, Refusal, UrlKind

LIMITS = Limits(memory_mib=256, timeout_seconds=300, backoff_limit=3, max_concurrency=4)
SIZING = Sizing(16 << 20, 8 << 20, 4)


def judge(state, end):
    return after(state, end, SIZING, LIMITS, now=100.0, jitter=0.5)


def response(outcome, url=None, code="", source=None):
    return ReduceResult("r", 1, 0, "p", outcome, refusal=Refusal(url, source, 403, code))


def test_out_of_memory_goes_down_step_by_step_until_the_floor():
    state = ShardState()
    steps = 0
    while state.failure is None:
        state = judge(state, OutOfMemory())
        steps += 1
    assert steps == next(n for n in range(99) if lower(SIZING, n) is None)
    assert state.failure.reason == "OutOfMemory"
    assert re.search("spec.function.memoryMiB.*512", str(state.failure))
    assert state.tries == 0


def test_kill_below_the_cap_does_not_advise_a_higher_cap():
    error = OutOfMemory("killed by a limit of 96 MiB", remedy="raise that limit")
    state = judge(ShardState(), error)
    assert (state.step, state.failure) == (1, None)
    while state.failure is None:
        state = judge(state, error)
    assert state.failure.reason == "OutOfMemory"
    assert "96 MiB: raise that limit" in state.failure.message
    assert "memoryMiB" not in state.failure.message


@pytest.mark.parametrize("error", [TimedOut(), FunctionFailed("exit status 1")])
def test_failures_count_up_to_the_limit(error):
    state = judge(judge(ShardState(), error), error)
    assert (state.tries, state.failure) == (2, None)
    state = judge(state, error)
    assert state.failure is not None
    assert "3 attempts" in str(state.failure)


@pytest.mark.parametrize("assumes_kernels", [False, True])
def test_timeout_names_the_kernels_if_the_plan_needs_them(assumes_kernels):
    sizing = Sizing(16 << 20, 8 << 20, 4, assumes_kernels=assumes_kernels)
    state = after(ShardState(tries=2), TimedOut(), sizing, LIMITS, now=100.0, jitter=0.5)
    assert state.failure.reason == "FunctionTimedOut"
    assert ("GRADSHARDING_KERNELS" in state.failure.message) == assumes_kernels


@pytest.mark.parametrize("error", [Throttled(), Unreachable("connection refused")])
def test_busy_platforms_are_waited_for_without_counting(error):
    state = ShardState()
    waits = []
    for _ in range(20):
        state = judge(state, error)
        waits.append(state.not_before - 100.0)
    assert (state.tries, state.failure) == (0, None)
    assert waits[:3] == [0.5, 1.0, 2.0]
    assert waits[-1] == 30.0


def test_executed_invocation_resets_waits():
    """Otherwise later slow invocations would count as a busy platform."""
    assert judge(judge(ShardState(), Throttled()), TimedOut()).waits == 0


def test_throttled_honors_retry_after():
    assert judge(ShardState(), Throttled(retry_after=77.0)).not_before == 177.0


def test_denied_is_signed_again_once():
    denied = response(Outcome.DENIED, UrlKind.PART, "AccessDenied")
    state = judge(ShardState(), denied)
    assert (state.failure, state.not_before) == (None, 0.0)
    state = judge(state, denied)
    assert state.failure.reason == "StoreDenied"
    assert re.search("part URLs.*AccessDenied", str(state.failure))


def test_denials_between_successes_do_not_add_up():
    denied = response(Outcome.DENIED, UrlKind.PART)
    state = judge(judge(judge(ShardState(), denied), response(Outcome.PARTIAL)), denied)
    assert state.failure is None


def test_gone_source_and_gone_upload_hold_the_shard():
    assert judge(ShardState(), response(Outcome.SOURCE_GONE, UrlKind.SOURCE, source=2)).gone == 2
    assert (
        judge(ShardState(), response(Outcome.CANCELLED, UrlKind.PART)).parked is Outcome.CANCELLED
    )


def test_stopped_function_is_retried_without_counting():
    state = judge(ShardState(), response(Outcome.CANCELLED))
    assert (state.parked, state.tries, state.waits) == (None, 0, 1)


@pytest.mark.parametrize(
    ("number", "jitter", "seconds"),
    [(0, 0.0, 0.25), (0, 0.5, 0.5), (3, 0.5, 4.0), (6, 0.5, 30.0), (10_000, 0.5, 30.0)],
)
def test_pauses_double_up_to_the_longest(number, jitter, seconds):
    assert Pauses().before(number, jitter) == seconds


def test_failure_backoff_uses_configured_pauses():
    patient = Limits(256, 300, 3, 4, Pauses(first=8.0, longest=10.0))
    state = after(ShardState(), FunctionFailed("exit status 1"), SIZING, patient, 100.0, 0.5)
    assert state.not_before == 110.0
