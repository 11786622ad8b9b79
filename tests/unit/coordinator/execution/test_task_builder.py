"""The files that the tasks of a round list, and the signatures that they cost."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import (
    MANY_PARTS,
    PREFIX,
    Clock,
    assert_mean,
    checkpoint,
    document,
    make_round,
    output_tensors,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.execution.update_urls import UpdateUrls
from gradsharding._coordinator.planning.sizing.task_size import MAX_TASK_BYTES
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import ReduceTask

UPDATES = [f"{PREFIX}{number}.safetensors" for number in range(3)]
SHARDS = 8


class CountingSigner:
    def __init__(self, bucket):
        self._bucket = bucket
        self.signed = Counter()
        self.signing_credentials = bucket.signing_credentials

    def presign_get(self, key, version_id, lifetime):
        self.signed[key] += 1
        return self._bucket.presign_get(key, version_id, lifetime)


class Tasks:
    """Builds the tasks of a planned round."""

    def __init__(self, bucket):
        round_ = make_round(bucket, wait=False, spec=spec(function_shards=SHARDS))
        steps = (round_.reconcile(Calls()) for _ in range(5))
        self.step = next(step for step in steps if step.missing)
        self.clock = Clock()
        self.signer = CountingSigner(bucket)
        urls = UpdateUrls(self.clock)
        self._build = TaskBuilder(round_.context.keys, self.signer, bucket, 60, 5.0, None, urls)

    def build(self, shard, plan=None):
        step = self.step
        return self._build(plan or step.plan, shard, step.missing[shard], step.sizing)


@pytest.fixture
def tasks(bucket):
    for number, key in enumerate(UPDATES):
        upload(bucket, key.removeprefix(PREFIX), tensors(number, elements=20_000))
    return Tasks(bucket)


def test_shards_that_start_together_share_one_signature_per_update(tasks):
    built = [tasks.build(shard) for shard in range(SHARDS)]
    assert tasks.signer.signed == dict.fromkeys(UPDATES, 1)
    assert len({task.sources[0].extents for task in built}) == SHARDS


def test_later_shard_gets_urls_with_their_full_lifetime(tasks):
    tasks.build(0)
    tasks.clock.now += 1
    tasks.build(1)
    assert tasks.signer.signed == dict.fromkeys(UPDATES, 2)


def test_refreshed_credentials_sign_new_urls(tasks, store):
    tasks.build(0)
    store.credentials = replace(store.credentials, expiration=datetime(2100, 1, 1, tzinfo=UTC))
    tasks.build(1)
    assert tasks.signer.signed == dict.fromkeys(UPDATES, 2)


def test_retry_gets_new_urls(tasks):
    tasks.build(0)
    tasks.build(0)
    assert tasks.signer.signed == dict.fromkeys(UPDATES, 2)


def test_next_plan_gets_the_urls_of_its_own_updates(tasks):
    plan = tasks.step.plan
    tasks.build(0)
    task = tasks.build(1, replace(plan, participants=plan.participants[1:]))
    etags = [source.objects[0].etag for source in task.sources]
    assert etags == [participant.etag for participant in plan.participants[1:]]


def layers(seed):
    random = np.random.default_rng(seed)
    return {f"layer.{number}": random.standard_normal(2048, np.float32) for number in range(8)}


def upload_folders(bucket):
    """Upload three folders of 8, 4 and 2 files, whose tensors are in different orders."""
    for site, files in enumerate((8, 4, 2)):
        for name, body in checkpoint(layers(site), files=files).items():
            bucket.put(f"{PREFIX}{site}/{name}", body)


def run_shards(bucket, platform, **changes):
    wanted = spec(function_shards=SHARDS, **changes)
    finished = run(make_round(bucket, wait=False, spec=wanted, tuning=MANY_PARTS), platform)
    assert finished.succeeded, finished


def assert_lists_only_what_it_reads(task):
    assert ReduceTask.from_json(task.to_json()) == task
    for source in task.read:
        assert {extent.object for extent in source.extents} == set(range(len(source.objects)))


def test_task_lists_only_the_files_that_it_reads(bucket, platform):
    upload_folders(bucket)
    run_shards(bucket, platform)
    assert_mean(bucket, [(layers(site), 10) for site in range(3)])
    for task in platform.tasks:
        assert_lists_only_what_it_reads(task)
        assert len(task.sources[0].objects) <= 3


def test_file_is_signed_only_for_a_task_that_reads_it(bucket):
    upload_folders(bucket)
    tasks = Tasks(bucket)
    task = tasks.build(0)
    assert tasks.signer.signed.total() == sum(len(source.objects) for source in task.sources)
    for shard in range(1, SHARDS):
        tasks.build(shard)
    assert len(tasks.signer.signed) == 8 + 4 + 2
    assert set(tasks.signer.signed.values()) == {1}


def test_task_that_only_copies_the_base_lists_no_update(bucket, platform):
    upload_folders(bucket)
    upload(bucket, "base.safetensors", layers(9), prefix="")
    run_shards(
        bucket,
        platform,
        updates_tensors={"include": ["layer.0"]},
        updates_content="Deltas",
        aggregation={"base": {"key": "base.safetensors"}},
    )
    for task in platform.tasks:
        assert_lists_only_what_it_reads(task)
    assert [source.role for source in platform.tasks[-1].read if source.objects] == ["base"]
    assert output_tensors(bucket)["layer.7"].tobytes() == layers(9)["layer.7"].tobytes()


def test_deleted_file_excludes_its_own_update(bucket):
    upload_folders(bucket)
    last_file = f"{PREFIX}1/model-00004-of-00004.safetensors"
    platform = InlinePlatform(bucket.origin, lambda _task, _number: bucket.delete([last_file]))
    run_shards(bucket, platform)
    assert_mean(bucket, [(layers(0), 10), (layers(2), 10)])
    (excluded,) = document(bucket)["excluded"]
    assert excluded["key"] == f"{PREFIX}1/model.safetensors.index.json"


def test_signatures_that_the_estimate_lacks_count_towards_a_tasks_limit(tasks):
    assert tasks.step.plan.task_bytes < MAX_TASK_BYTES // 100
    tasks.signer.presign_get = lambda *_: "u" * (MAX_TASK_BYTES // 2)
    with pytest.raises(RoundFailed) as caught:
        tasks.build(0)
    assert caught.value.reason is Reason.TASK_TOO_LARGE
