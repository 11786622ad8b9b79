"""Reject a round whose tasks cannot be sent, before its plan is stored, with a fix that works."""

import random
import re
from dataclasses import replace

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import OUTPUT, PREFIX, make_round, run, spec
from support.small_updates import weights
from support.sweeps import soak

from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.planner import PlanRequest, first_plan
from gradsharding._coordinator.planning.sizing.task_size import oversized_remedy
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.aws_lambda.platform import pack
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import Extent

ON_LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "reducer"}}
LAYOUT = TensorLayout.of([("w", "F32", (2,))])


def crowd(count, key_bytes=8):
    """Return updates with incompressible keys and ETags."""
    rng = random.Random(0)
    return [
        Participant(
            f"u/{rng.randbytes(key_bytes // 2).hex()}.safetensors",
            rng.randbytes(16).hex(),
            None,
            100 + number,
            (Extent(0, 8, 0, 80),),
        )
        for number in range(count)
    ]


def planned(people, token=0, **function):
    """Plan for URLs with a session token of this length."""
    wanted = spec(function={"memoryMiB": 512, **function})
    tuning = Tuning(signature_bytes=330 + token)
    return first_plan(wanted, PlanRequest("uid", LAYOUT, people), tuning)


def built(plan, token=0):
    """Build the first task with real signatures. The store is never contacted."""
    keys = static("A" * 20, "s" * 40, "t" * token or None)
    bucket = S3Bucket.connect("http://store.test:9000", "federation", "us-east-1", keys)
    plan = plan.with_uploads(dict.fromkeys(plan.uploads, "upload"))
    build = TaskBuilder(Keys(OUTPUT, "uid"), bucket, bucket, 300, 5.0)
    return build(plan, 0, plan.shard_parts(0), plan.sizing)


def advised_count(failure):
    assert failure.reason == "TaskTooLarge"
    assert not re.search(r"(set|increase) spec\.function\.shards|same order", failure.message)
    return int(re.search(r"at most (\d+) updates \(spec\.updates\.maxCount\)", failure.message)[1])


@pytest.mark.parametrize(
    ("count", "key_bytes", "token", "function"),
    [
        soak(15_000, 8, 1000, {}),
        (2000, 8, 10_000, {}),
        soak(8000, 880, 0, ON_LAMBDA),
    ],
    ids=["many updates", "long token", "long keys on Lambda"],
)
def test_planning_advises_a_count_that_fits(count, key_bytes, token, function):
    people = crowd(count, key_bytes)
    with pytest.raises(RoundFailed) as caught:
        planned(people, token, **function)
    fitting = advised_count(caught.value)
    assert count / 2 < fitting <= 10_000
    task = built(planned(people[:fitting], token, **function), token)
    assert len(task.sources) == fitting
    assert pack(task)


def test_task_that_outgrows_its_estimate_is_rejected():
    plan = planned(crowd(2000))
    with pytest.raises(RoundFailed) as caught:
        built(plan, token=10_000)
    assert caught.value.reason == "TaskTooLarge"


def test_compressed_limit_depends_on_the_platform():
    people = crowd(8000, 880)
    assert len(planned(people).participants) == 8000
    with pytest.raises(RoundFailed, match=r"compressed.* 5 MiB"):
        planned(people, **ON_LAMBDA)


def test_memory_allows_for_session_tokens():
    people = crowd(2000)
    assert planned(people, memoryMiB=96)
    with pytest.raises(RoundFailed) as caught:
        planned(people, 7000, memoryMiB=96)
    assert caught.value.reason == "MemoryTooSmall"


def test_credentials_that_grew_after_planning_get_the_same_advice():
    plan = planned(crowd(1000))
    with pytest.raises(RoundFailed) as caught:
        built(plan, 20_000)
    assert len(built(planned(crowd(advised_count(caught.value))), 20_000).to_json()) > 14 << 20


def test_task_of_mostly_parts_needs_more_shards():
    task = built(planned(crowd(2)))
    assert "spec.function.shards" in oversized_remedy(replace(task, parts=task.parts * 9), 2, 1)


def test_round_measures_its_urls_and_fails_without_a_plan():
    class Tokened(MemoryStore):
        def sign(self, claims, lifetime):
            return super().sign({**claims, "token": "t" * 15_000}, lifetime)

    with Tokened() as store:
        bucket, body = store.bucket("federation"), weights(1.0)
        for number in range(1001):
            bucket.put(f"{PREFIX}{number}.safetensors", body)
        written = []
        store.before = lambda operation, key: written.append((operation, key))
        finished = run(make_round(bucket, wait=False), InlinePlatform(bucket.origin))
    assert 700 < advised_count(finished) < 1000
    assert not [one for one in written if one[0] == "create_upload"]
