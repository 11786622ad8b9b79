"""A `run` that was cut off must not undo what its replacement has decided."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import SMALL, SOON
from support.series_kit import fill, outputs, pointer, series

from gradsharding._coordinator.series.outcomes import RoundOutcomes
from gradsharding._coordinator.series.records import read_record
from gradsharding._tools.running.rounds import run_on_platform
from gradsharding._tools.running.series import SeriesCallbacks, execute_series
from gradsharding._tools.session.progress import ProgressReporter
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import parse_series
from gradsharding.errors import StoreRefused

TEMPLATE = {
    "aggregation": {"method": "FedAvg"},
    "output": {"bucket": "federation", "key": "digits/{round}/model.safetensors"},
    "updates": series()["spec"]["template"]["updates"] | {"deadlineSeconds": 1},
}
SKIPPING = parse_series(series(template=TEMPLATE, onRoundFailure="Skip"))


@pytest.fixture
def bucket():
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        fill(bucket, rounds=(1, 3))
        yield bucket


def ignore(_value):
    pass


def run(bucket, before_round=ignore, spec=SKIPPING, notify=ignore):
    def observe(number):
        before_round(number)
        return nullcontext(ProgressReporter(ignore))

    runtime = Runtime(
        open_buckets=lambda *_: (bucket, bucket),
        open_platform=lambda *_: InlinePlatform(bucket.origin),
        tuning=SMALL,
        timing=SOON,
    )
    callbacks = SeriesCallbacks(observe, notify, ignore)
    return execute_series(spec, runtime, "local", callbacks, asyncio.run)


def stop_at_round_3(number):
    if number == 3:
        raise InterruptedError


def test_restarted_run_says_why_it_does_not_repeat_a_round(bucket):
    with pytest.raises(InterruptedError):
        run(bucket, stop_at_round_3)
    fill(bucket, rounds=(2,))
    messages = []
    result = run(bucket, spec=replace(SKIPPING, on_round_failure="Stop"), notify=messages.append)
    assert sum(message.startswith("warning: RoundNotRepeated") for message in messages) == 1
    assert (result.completed, result.skipped) == (2, (2,))


def test_stale_run_does_not_revive_a_skipped_round(bucket):
    def be_replaced(number):
        if number == 2:
            with ThreadPoolExecutor() as pool:
                pool.submit(run, bucket).result()
            fill(bucket, rounds=(2,))

    result = run(bucket, be_replaced)
    assert SKIPPING.output_key(2) not in outputs(bucket)
    assert RoundOutcomes(SKIPPING, bucket).is_skipped(2, 1)
    assert (result.completed, result.skipped) == (2, (2,))


def test_open_round_keeps_its_model_if_a_skipped_one_succeeds_after_all(bucket):
    """A stale run of an earlier release does revive the round."""
    with pytest.raises(InterruptedError):
        run(bucket, stop_at_round_3)
    assert pointer(bucket).collects(3)
    fill(bucket, rounds=(2,))
    platform = InlinePlatform(bucket.origin)
    revived = run_on_platform(
        SKIPPING.round(2, 1), bucket, bucket, platform, True, lambda *_: None, tuning=SMALL
    )
    assert asyncio.run(revived).succeeded
    result = run(bucket)
    assert read_record(bucket, SKIPPING.output_key(3)).before == 1
    assert (result.completed, result.skipped) == (2, (2,))


def test_passed_round_stays_skipped_for_a_runner_that_may_not_list_the_history(bucket):
    run(bucket)

    def deny(operation, key):
        if (operation, key) == ("list", "digits/"):
            denied.append(key)
            raise StoreRefused("denied", "AccessDenied")

    denied = []
    bucket.store.before = deny
    progress = RoundOutcomes(replace(SKIPPING, on_round_failure="Stop"), bucket).progress(None)
    assert denied
    assert (progress.current, progress.succeeded, progress.skipped) == (None, 2, (2,))
