"""Rounds whose parts are reduced in slices: the same bits, and what a failed slice costs."""

import asyncio
import logging
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.round_kit import (
    NO_PAUSES,
    OUTPUT,
    assert_mean,
    document,
    keys_under,
    make_round,
    output_tensors,
    run,
    spec,
    tensors,
    upload,
    upload_checkpoint,
)
from support.sliced_rounds import ON_LAMBDA, BilledPlatform, is_join, is_slice

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.planning.estimates.slicing import FEW_CONNECTIONS
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.aws_lambda.quota import ObservedQuota
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    Throttled,
    TimedOut,
    Unreachable,
)
from gradsharding._coordinator.rounds.report import report
from gradsharding._coordinator.rounds.rules.cleanup import remove_late
from gradsharding._coordinator.rounds.state.step import Calls, Intent
from gradsharding._tools.verification.verify import verify
from gradsharding.errors.reason import Reason
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reduce import reduce

FOLDER = f"{OUTPUT}.round/"
BASE = "round/base.safetensors"
FUNCTION = ON_LAMBDA | {"memoryMiB": 128, "maxConcurrency": 16, "backoffLimit": 1}
ONE_PART = 500
"""Elements that fill less than the store's smallest part."""
NOT_READY = Unreachable("the function is not ready", prepare_anew=True, is_refused=True)


def fill(bucket, elements=ONE_PART):
    updates = [(tensors(seed, elements), 10 + seed) for seed in range(3)]
    for number, (values, examples) in enumerate(updates):
        upload(bucket, f"{number}.safetensors", values, examples)
    return updates


def sliced_round(bucket, uid="uid-1", slices=3, **changes):
    wanted = spec(**{"function": FUNCTION} | changes)
    tuning = Tuning(min_part=bucket.store.min_part, slices=slices)
    return make_round(bucket, uid, wait=False, spec=wanted, tuning=tuning)


def mixed(seed):
    """Return tensors of each width, with values that a careless copy would change or reject."""
    random = np.random.default_rng(seed)
    return {
        "a.weight": random.standard_normal(2501).astype(np.float16),
        "a.mask": np.array([-np.inf, -0.0, np.inf], np.float32),
        "b.weight": random.standard_normal(1001),
        "c.weight": random.standard_normal(3001).astype(np.float32),
        "steps": np.array([seed], np.int64),
    }


WITH_BASE = {"base": {"key": BASE}}
VARIANTS = {
    "mean": {},
    "median": {"aggregation": {"method": "FedMedian", "weighting": "Uniform"}},
    "deltas": {"aggregation": WITH_BASE, "updates_content": "Deltas"},
    "subset": {
        "aggregation": WITH_BASE,
        "updates_content": "Deltas",
        "updates_tensors": {"include": ["a.*"]},
    },
}


@pytest.mark.parametrize("changes", VARIANTS.values(), ids=VARIANTS)
def test_bits_equal_those_of_whole_shards(bucket, store, changes):
    for seed in range(4):
        values = mixed(seed)
        if changes.get("updates_content"):
            values["a.mask"] = np.zeros(3, np.float32)
        if seed == 3:
            bucket.put(BASE, safetensors.numpy.save(values))
        else:
            upload(bucket, f"{seed}.safetensors", values, 10 + seed)
    platform = BilledPlatform(store.origin)
    assert run(sliced_round(bucket, **changes), platform).succeeded
    whole = sliced_round(bucket, "uid-2", output_key="whole.safetensors", **changes)
    assert run(whole, InlinePlatform(store.origin)).succeeded

    expected = output_tensors(bucket, "whole.safetensors")
    for name, values in output_tensors(bucket).items():
        assert values.tobytes() == expected[name].tobytes(), name
    assert verify(bucket, bucket, OUTPUT).difference is None
    manifest = document(bucket)
    assert sum(map(is_join, platform.tasks)) == len(manifest["plan"]["shards"]) > 1
    assert manifest["slices"] == sum(map(is_slice, platform.tasks))
    assert len(manifest["attempts"]) == len(platform.tasks)
    assert "slices" not in document(bucket, "whole.safetensors.manifest.json")
    assert not keys_under(bucket, FOLDER)


def test_split_output_is_sliced_and_excludes_differing_quantized_weights(bucket, store):
    """Only a slice compares those weights. A join would not notice that they differ."""
    for seed in range(3):
        quantized = np.arange(3001).astype(np.uint8)
        quantized[-1] += seed == 2
        upload_checkpoint(bucket, str(seed), mixed(seed) | {"d.qweight": quantized})
    index = "round/model/model.safetensors.index.json"
    round_ = sliced_round(bucket, output_key=index, output_split="AsUpdates")
    platform = BilledPlatform(store.origin)
    manifest = run(round_, platform).document
    (excluded,) = manifest["excluded"]
    assert excluded["key"].startswith("round/updates/2/")
    joins = [task for task in platform.tasks if is_join(task) and task.revision == 2]
    assert len(joins) == len(manifest["plan"]["shards"])
    assert verify(bucket, bucket, index).difference is None


def test_join_reads_more_slices_than_it_has_connections(bucket, store):
    updates = fill(bucket)
    platform = BilledPlatform(store.origin)
    assert run(sliced_round(bucket, slices=FEW_CONNECTIONS + 3), platform).succeeded
    (join,) = filter(is_join, platform.tasks)
    assert len(join.sources[0].objects) > join.tuning.prefetch == FEW_CONNECTIONS
    assert_mean(bucket, updates)


def test_summary_counts_slices_beside_shards(bucket, store, caplog):
    fill(bucket)
    finished = run(sliced_round(bucket), BilledPlatform(store.origin))
    shards = report(finished, bucket.name, OUTPUT, 0)["shards"]
    assert shards == {"total": 1, "succeeded": 1, "retried": 0, "slices": 3}
    assert not caplog.records


def test_abandoned_revisions_slices_are_gone_before_the_next_one_runs(bucket, store):
    updates = fill(bucket, 3000)
    poisoned = tensors(9)
    poisoned["layer.weight"][-1, -1] = np.nan
    upload(bucket, "9.safetensors", poisoned)
    seen = {1: set(), 2: set()}

    def look(task, _number):
        seen[task.revision].update(keys_under(bucket, f"{FOLDER}uid-1/1/slices/"))

    assert run(sliced_round(bucket), BilledPlatform(store.origin, look)).succeeded
    assert seen[1]
    assert not seen[2]
    assert_mean(bucket, updates)
    assert [row["key"] for row in document(bucket)["excluded"]] == ["round/updates/9.safetensors"]
    assert verify(bucket, bucket, OUTPUT).difference is None


@pytest.mark.parametrize(("failures", "is_joined"), [(1, True), (2, False)])
def test_failed_slice_is_retried_once_and_then_its_shard_runs_whole(
    bucket, store, failures, is_joined
):
    updates = fill(bucket)
    errors = [FunctionFailed("crashed") for _ in range(failures)]

    def fail_first_slice(task, _number):
        if is_slice(task) and task.parts[0].start == 0 and errors:
            raise errors.pop()

    platform = BilledPlatform(store.origin, fail_first_slice)
    assert run(sliced_round(bucket), platform).succeeded
    assert_mean(bucket, updates)
    assert sum(is_slice(task) and task.parts[0].start == 0 for task in platform.tasks) == 2
    assert is_join(platform.tasks[-1]) is is_joined


@pytest.mark.parametrize("replacement", [None, b"other bytes"])
def test_slice_that_has_changed_is_not_joined_and_blames_no_update(bucket, store, replacement):
    updates = fill(bucket)

    def damage(task, _number):
        if is_join(task):
            key = keys_under(bucket, f"{FOLDER}uid-1/1/slices/")[0]
            if replacement is None:
                bucket.delete([key])
            else:
                bucket.put(key, replacement.ljust(bucket.stat(key).size))

    platform = BilledPlatform(store.origin, damage)
    assert run(sliced_round(bucket), platform).succeeded
    assert_mean(bucket, updates)
    assert [is_join(task) for task in platform.tasks[3:]] == [True, False]


@pytest.mark.parametrize("error", [Throttled(), Unreachable("Lambda returned 500"), NOT_READY])
def test_join_that_is_turned_away_keeps_its_slices(bucket, store, error):
    fill(bucket)

    def throttle(_task, number):
        if number == 4:
            raise error

    platform = BilledPlatform(store.origin, throttle)
    assert run(sliced_round(bucket), platform).succeeded
    assert [is_join(task) for task in platform.tasks] == [False] * 3 + [True] * 2


def test_slices_wait_for_a_function_that_is_being_restored(bucket, store, caplog):
    updates = fill(bucket)

    class Restoring(BilledPlatform):
        preparations = 0

        async def prepare(self, function):
            self.preparations += 1

    def reject(_task, number):
        if 2 <= number <= 20:
            raise NOT_READY

    platform = Restoring(store.origin, reject)
    manifest = run(sliced_round(bucket), platform).document
    assert_mean(bucket, updates)
    assert Counter(row["outcome"] for row in manifest["attempts"]) == {"Done": 4, "Unreachable": 19}
    assert is_join(platform.tasks[-1])
    assert platform.preparations > 1
    assert not caplog.records  # no function ran for a rejected invocation


def test_suspension_lets_running_slices_finish_and_keeps_them(bucket, store):
    updates = fill(bucket)
    may_end = asyncio.Event()

    class Held(BilledPlatform):
        running = 0

        async def invoke(self, task, attempt):
            self.running += 1
            await may_end.wait()
            return await super().invoke(task, attempt)

    async def scenario():
        platform = Held(store.origin)
        round_ = sliced_round(bucket, function=FUNCTION | {"maxConcurrency": 2})
        driver = RoundDriver(round_, platform, pauses=NO_PAUSES)
        while platform.running < 2:
            await driver.step()
        await driver.step(Intent.SUSPEND)
        may_end.set()
        while driver.dispatcher.snapshot().running:
            await driver.wait(0.01)
            await driver.step(Intent.SUSPEND)
        assert [row.outcome for row in driver.dispatcher.snapshot().attempts] == ["Done"] * 2
        assert platform.running == 2
        await driver.run()
        return platform.tasks

    assert [is_join(task) for task in asyncio.run(scenario())] == [False] * 3 + [True]
    assert_mean(bucket, updates)


def test_endless_throttling_fails_the_round_as_without_slices(bucket, store):
    fill(bucket)

    def throttle(_task, _number):
        raise Throttled

    pauses = replace(NO_PAUSES, busy=-1000.0)  # its patience is over from the start
    finished = run(sliced_round(bucket), BilledPlatform(store.origin, throttle), pauses=pauses)
    assert finished.reason is Reason.NO_PROGRESS


class Account(BilledPlatform):
    """One round's view of an account that runs at most ``quota`` functions, for all its rounds."""

    def __init__(self, origin, running, quota):
        super().__init__(origin)
        self._running = running
        self._quota = quota
        self.turn = ObservedQuota().take
        self.most = 0

    async def invoke(self, task, attempt):
        if len(self._running) == self._quota:
            raise Throttled("TooManyRequestsException")
        self._running.append(task)
        self.most = max(self.most, len(self._running))
        try:
            await asyncio.sleep(0.05)  # long enough for the round's other slices to be sent
            return await super().invoke(task, attempt)
        finally:
            self._running.remove(task)


def test_two_rounds_finish_in_slices_under_a_new_accounts_quota(bucket, store):
    updates = fill(bucket)
    running = []
    keys = ("first.safetensors", "second.safetensors")
    pauses = replace(NO_PAUSES, first=0.02, longest=0.1)

    async def both():
        drivers = [
            RoundDriver(
                sliced_round(bucket, key, slices=16, output_key=key),
                Account(store.origin, running, quota=10),
                pauses=pauses,
            )
            for key in keys
        ]
        return await asyncio.gather(*(driver.run() for driver in drivers))

    outcomes = Counter()
    for key, finished in zip(keys, asyncio.run(both()), strict=True):
        assert_mean(bucket, updates, key)
        assert finished.document["slices"] == 16
        outcomes.update(attempt["outcome"] for attempt in finished.document["attempts"])
    assert outcomes.keys() == {"Done", "Throttled"}
    assert outcomes["Done"] == 2 * (16 + 1)


def test_slices_stay_within_max_concurrency(bucket, store):
    fill(bucket, 3000)
    platform = Account(store.origin, [], quota=100)
    round_ = sliced_round(bucket, function=FUNCTION | {"maxConcurrency": 4})
    assert run(round_, platform).document["slices"] > 4
    assert 1 < platform.most <= 4


def test_run_names_the_folder_of_a_late_slice_and_the_operator_sweeps_it(bucket, store, caplog):
    fill(bucket)

    def lose_first_response(_task, number):
        if number == 1:
            raise TimedOut

    platform = BilledPlatform(store.origin, lose_first_response)
    round_ = sliced_round(bucket)
    assert run(round_, platform).succeeded
    (warning,) = caplog.records
    assert warning.levelno == logging.WARNING
    assert f"federation/{FOLDER}uid-1/" in warning.getMessage()

    reduce(platform.tasks[0], AllowedOrigins((store.origin,)))
    assert keys_under(bucket, FOLDER)
    remove_late(bucket, round_.context.keys, keep_outcomes=False)
    assert not keys_under(bucket, FOLDER)


def test_interrupted_run_names_the_folder_and_the_next_run_clears_it(bucket, store, caplog):
    updates = fill(bucket)

    async def interrupted():
        own = asyncio.current_task()

        def interrupt(task, _number):
            if is_join(task):
                own.cancel()

        platform = BilledPlatform(store.origin, interrupt)
        await RoundDriver(sliced_round(bucket), platform, pauses=NO_PAUSES).run()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(interrupted())
    assert f"{FOLDER}uid-1/" in caplog.text
    assert keys_under(bucket, f"{FOLDER}uid-1/1/slices/")
    assert run(sliced_round(bucket), BilledPlatform(store.origin)).succeeded
    assert_mean(bucket, updates)
    assert not keys_under(bucket, FOLDER)


def test_run_that_resumes_a_sliced_round_names_the_folder_of_its_predecessors_slices(
    bucket, store, caplog
):
    """A killed run prints nothing, and its functions may store their slices after the cleanup."""
    fill(bucket)
    killed = sliced_round(bucket)
    while not killed.reconcile(Calls()).missing:
        pass
    assert run(sliced_round(bucket), BilledPlatform(store.origin)).succeeded
    (warning,) = caplog.records
    assert f"federation/{FOLDER}uid-1/" in warning.getMessage()


def test_run_that_resumes_whole_shards_names_no_folder(bucket, store, caplog):
    fill(bucket)
    killed = make_round(bucket, wait=False)
    while not killed.reconcile(Calls()).missing:
        pass
    assert run(make_round(bucket, wait=False), BilledPlatform(store.origin)).succeeded
    assert not caplog.records
