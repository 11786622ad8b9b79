"""Functions get the disk space of their plan, and a round of a series waits for a full disk."""

import asyncio
from itertools import pairwise

import pytest
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.parts_in_files import IN_FILES, Disk
from support.round_kit import (
    NO_PAUSES,
    SMALL,
    Clock,
    assert_mean,
    make_round,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.execution.functions import check_usable
from gradsharding._coordinator.platforms.base import DiskFailed, TimedOut
from gradsharding.errors.reason import Reason

MODEL = {"key": "model.safetensors"}


@pytest.fixture(autouse=True)
def updates(bucket):
    delivered = [(tensors(seed), 10) for seed in range(2)]
    for number, (values, examples) in enumerate(delivered):
        upload(bucket, f"{number}.safetensors", values, examples)
    bucket.put(MODEL["key"], safetensors.numpy.save(tensors(9)))
    return delivered


def test_single_round_retries_a_full_disk_and_then_fails(bucket):
    platform = Disk().platform(bucket.origin)
    finished = run(make_round(bucket, wait=False, tuning=IN_FILES), platform)
    assert finished.reason is Reason.DISK_UNUSABLE
    assert finished.message.endswith("no space left")
    assert [attempt["outcome"] for attempt in finished.document["attempts"]] == ["DiskFailed"] * 3


def test_advised_memory_avoids_the_files(bucket, updates):
    disk = Disk()

    def run_with(memory_mib):
        changed = spec(function_memoryMiB=memory_mib)
        round_ = make_round(bucket, f"uid-{memory_mib}", wait=False, tuning=IN_FILES, spec=changed)
        return run(round_, disk.platform(bucket.origin)).reason, disk.prepared[-1].disk_mib

    assert run_with(128) == (Reason.DISK_UNUSABLE, 1)
    advised = disk.prepared[0].memory_mib_without_files
    assert run_with(advised) == (Reason.SUCCEEDED, 0)
    assert_mean(bucket, updates)


def test_round_of_a_series_tests_the_disk_with_single_invocations(bucket, updates):
    clock = Clock(now=0.0)
    failed_at = []
    blockers = set()

    def fail_until_repair(_task, _number):
        if clock.now < 400:
            failed_at.append(clock.now)
            raise DiskFailed("no space left")

    async def drive():
        round_ = make_round(bucket, clock=clock, wait=False, awaits_platform=True)
        platform = InlinePlatform(bucket.origin, fail_until_repair)
        driver = RoundDriver(round_, platform, pauses=NO_PAUSES)
        while not (step := (await driver.step())[0]).finished:
            if step.blocker and not step.missing:
                blockers.add(step.blocker[0])
                clock.now += step.delay
            else:
                await driver.wait(step.delay)
        await driver.stop()

    asyncio.run(drive())
    assert_mean(bucket, updates)
    assert blockers == {Reason.DISK_UNUSABLE}
    tests = [0.0, *filter(None, failed_at)]
    assert [later - earlier for earlier, later in pairwise(tests)] == [30, 60, 120]


def test_woken_function_is_the_one_that_is_invoked(bucket):
    disk = Disk()
    disk.is_full = False
    platform = disk.platform(bucket.origin)

    async def drive():
        woken = asyncio.Queue()
        platform.wake = platform.create_idle = woken.put
        round_ = make_round(bucket, tuning=IN_FILES, spec=spec(updates_maxCount=3))
        driver = RoundDriver(round_, platform, pauses=NO_PAUSES)
        await driver.step()
        function = await woken.get()
        upload(bucket, "2.safetensors", tensors(2))
        await driver.run()
        return function

    function = asyncio.run(drive())
    assert function.disk_mib == 1
    assert disk.prepared == [function]


@pytest.mark.parametrize(
    ("changes", "options", "disk_mib"),
    [
        ({"aggregation": {"method": "FedAvgM", "base": MODEL}}, {}, 1),
        ({"aggregation": {"method": "FedAvgM", "base": MODEL}}, {"tuning": SMALL}, 0),
        ({"aggregation": {"method": "FedAvgM", "base": MODEL}}, {"is_disk_checked": True}, 0),
        ({"aggregation": {"method": "FedAvgM", "base": {"key": "missing.safetensors"}}}, {}, 0),
        ({"updates_model": MODEL}, {}, 0),
    ],
)
def test_early_check_asks_for_a_disk_only_if_a_base_requires_it(bucket, changes, options, disk_mib):
    disk = Disk()
    if "aggregation" in changes:
        changes = changes | {"output_statePrefix": "round/state/"}
    options = {"tuning": IN_FILES} | options
    platform = disk.platform(bucket.origin)
    asyncio.run(check_usable(platform, spec(**changes), bucket, bucket, **options))
    assert [function.disk_mib for function in disk.checked] == [disk_mib]


def test_timeout_of_a_proxy_does_not_advise_a_longer_function_timeout(bucket):
    def cut_off(_task, _number):
        raise TimedOut("cut off after 15 s", remedy="raise the ingress's timeout")

    finished = run(make_round(bucket, wait=False), InlinePlatform(bucket.origin, cut_off))
    assert finished.reason is Reason.FUNCTION_TIMED_OUT
    assert finished.message.endswith("cut off after 15 s: raise the ingress's timeout")
