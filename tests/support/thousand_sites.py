"""Coordinate both ends of a generated round, and print this process's peak memory.

The argument is a file with the round's resource. This is a program, because peak memory is a
property of a process, and the store must not count.
"""

import asyncio
import json
import sys
from dataclasses import replace
from pathlib import Path

from gradsharding._coordinator.execution.functions import function_spec, with_disk
from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.api.spec import parse_round

TOKEN = "t" * 1200
ONE_PART_SECONDS = 1.0
"""A reducer always attempts its first part, and then stops if this budget is spent."""


def peak_mib():
    status = Path("/proc/self/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) >> 10


async def coordinate(resource):
    spec = parse_round(resource)
    keys = static("any", "keys", TOKEN)
    bucket = S3Bucket.connect(spec.store.endpoint, spec.output.bucket, "us-east-1", keys)
    round_ = Round(spec, "uid", bucket, bucket, RoundOptions(started=0.0, wait=False))
    while (step := round_.reconcile(Calls())).plan is None:
        assert step.finished is None, step.finished.message
    plan = step.plan

    build = TaskBuilder(round_.context.keys, bucket, bucket, spec.function.timeout_seconds, 0.0)
    # A dispatcher holds the task of every running shard.
    shards = range(len(plan.shards))
    running = shards[: spec.function.concurrency]
    tasks = [build(plan, shard, plan.shard_parts(shard), plan.sizing) for shard in running]
    bodies = [task.to_json() for task in tasks]
    first = replace(tasks[0], budget_seconds=ONE_PART_SECONDS)
    last = build(plan, shards[-1], plan.parts[-1:], plan.sizing)
    platform = LocalPlatform()
    await platform.prepare(with_disk(function_spec(spec, bucket, bucket, None, shards=1), plan))
    try:
        results = [await platform.invoke(task, 1) for task in (first, last)]
    finally:
        await platform.release()

    ends = [plan.model_file(part.number).key for part in (plan.parts[0], plan.parts[-1])]
    return {
        "participants": len(plan.participants),
        "uploads": [(key, plan.uploads[key]) for key in ends],
        "outcomes": [result.outcome for result in results],
        "task_bytes": max(map(len, bodies)),
        "reducer_mib": max(result.peak_rss_bytes for result in results) >> 20,
        "coordinator_mib": peak_mib(),
    }


if __name__ == "__main__":
    print(json.dumps(asyncio.run(coordinate(json.loads(Path(sys.argv[1]).read_text())))))
