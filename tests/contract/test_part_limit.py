"""A round on a store that allows 1,000 parts. Parts of 4 KiB stand in for a model of gigabytes."""

import asyncio
import time
import uuid
from contextlib import nullcontext

import numpy as np
import pytest
from support.round_kit import MANY_PARTS, OUTPUT, run, spec, upload
from support.strict_s3 import SCALEWAY, StrictStore

from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding.errors.reason import Reason

SHARDS = 100


class LastShardOnly(LocalPlatform):
    """Leaves the other shards running, which spares the test most of their requests."""

    def turn(self, round_):
        return nullcontext()

    async def invoke(self, task, attempt):
        if task.shard < SHARDS - 1:
            await asyncio.Event().wait()
        return await super().invoke(task, attempt)


@pytest.fixture
def store(seaweedfs):
    with StrictStore(seaweedfs, SCALEWAY) as store:
        yield store


@pytest.fixture
def bucket(store):
    name = f"parts-{uuid.uuid4().hex[:12]}"
    yield store.create_bucket(name)
    store.remove_bucket(name)


def test_round_with_too_many_parts_names_the_limit(store, bucket):
    size = 1000 * MANY_PARTS.sizing.part_bytes  # the header needs one more part
    upload(bucket, "a.safetensors", {"w": np.zeros(size, np.uint8)})
    wanted = spec(
        store_endpoint=store.endpoint,
        updates_bucket=bucket.name,
        updates_minCount=1,
        updates_maxCount=1,
        output_bucket=bucket.name,
        function_shards=SHARDS,
        function_maxConcurrency=SHARDS,
    )
    options = RoundOptions(started=time.time(), tuning=MANY_PARTS)

    finished = run(Round(wanted, "uid", bucket, bucket, options), LastShardOnly())

    assert finished.reason is Reason.FUNCTION_FAILED
    assert "1,000 parts" in finished.message
    rejected = [request for request in store.requests if request.code == "InvalidArgument"]
    assert {request.query["partNumber"] for request in rejected} == {"1001"}
    assert bucket.stat(OUTPUT) is None
    assert not bucket.list_uploads(OUTPUT)
