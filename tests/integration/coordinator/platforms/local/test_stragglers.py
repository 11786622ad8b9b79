"""A round whose reducer process freezes."""

import os
import signal
from dataclasses import replace
from pathlib import Path

from support.memory_store import MemoryStore
from support.round_kit import (
    NO_PAUSES,
    OUTPUT,
    assert_mean,
    document,
    keys_under,
    make_round,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.platforms.local.pool import ReducerPool

SHARDS = 3


class FreezingPool(ReducerPool):
    """Freezes the first reducer that it hands out after ``is_armed`` is set."""

    is_armed = False
    frozen = None

    async def take(self, sandbox, limit):
        worker = await super().take(sandbox, limit)
        if self.is_armed and self.frozen is None:
            self.frozen = worker.process.pid
            os.kill(self.frozen, signal.SIGSTOP)
        return worker


def test_frozen_reducer_is_overtaken_and_killed():
    class Arming(LocalPlatform):
        async def invoke(self, task, attempt):
            pool.is_armed = True
            return await super().invoke(task, attempt)

    with MemoryStore(min_part=4096) as store, FreezingPool() as pool:
        bucket = store.bucket("federation")
        updates = [(tensors(i, 30_000), 10 + i) for i in range(3)]
        for i, (values, examples) in enumerate(updates):
            upload(bucket, f"{i}.safetensors", values, examples)
        wide = spec(function_shards=SHARDS, function_maxConcurrency=SHARDS)
        pauses = replace(NO_PAUSES, straggler_floor=0.0)
        platform = Arming(pool=pool, stop_seconds=0.1)
        assert run(make_round(bucket, wait=False, spec=wide), platform, pauses=pauses).succeeded
        assert not Path(f"/proc/{pool.frozen}").exists()
        assert_mean(bucket, updates)
        outcomes = sorted(attempt["outcome"] for attempt in document(bucket)["attempts"])
        assert outcomes == ["Done"] * SHARDS + ["Superseded"]
        assert keys_under(bucket, OUTPUT) == [OUTPUT, f"{OUTPUT}.manifest.json"]
