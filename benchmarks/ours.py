"""This project as one of the systems: a whole round, on the local platform with limits around it."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, unquote, urlsplit

from functions import FunctionBroke
from scene import REDUCER, CallCost, Ran

from gradsharding.api.platforms import LAMBDA
from gradsharding.api.spec import parse_round
from gradsharding.cli.round_on import run_round
from gradsharding.platforms.base import OutOfMemory
from gradsharding.platforms.local.platform import LocalPlatform

if TYPE_CHECKING:
    from scene import Scene
    from updates import Workload

    from gradsharding.api.spec import RoundSpec
    from gradsharding.platforms.base import FunctionSpec
    from gradsharding.store.s3 import S3Bucket
    from gradsharding_reducer.task import ReduceResult, ReduceTask

TIMEOUT_SECONDS = 900
_LIFETIME = timedelta(hours=6)
ON_LAMBDA = {"platform": LAMBDA.name, "lambda": {"functionName": "measured-here"}}
"""So that the round is cut as it would be there, though its functions run on this machine."""


class MeasuredPlatform(LocalPlatform):
    """The local platform, whose calls are timed, and find the store at a door of their own."""

    def __init__(self, scene: Scene, memory_mib: int, at_once: int) -> None:
        """More calls than ``at_once`` take turns, which the round does not know of."""
        share = scene.size(memory_mib).share
        super().__init__(tuple(scene.functions.throttled(REDUCER, share)))
        self._scene = scene
        self._prepared = False
        self._turns = asyncio.Semaphore(at_once)
        self._moments: list[float] = []
        self.costs: list[CallCost] = []
        self.oom = False

    async def prepare(self, function: FunctionSpec) -> None:
        """As the platform does, but once: a function that is deployed need not be tried again."""
        if not self._prepared:
            origins = tuple(sorted({*function.origins, *self._scene.doors.endpoints}))
            ca = self._scene.ca(self._scene.doors.endpoints[0])
            await super().prepare(replace(function, origins=origins, ca_pem=ca))
            self._prepared = True

    async def release(self) -> None:
        """Keep everything for the next round."""

    async def close(self) -> None:
        """Remove what the platform keeps."""
        await super().release()

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:
        """One call, when its turn has come."""
        async with self._turns:
            return await self._timed(task, attempt)

    def seconds_of_turns(self) -> float:
        """By how much all calls together took longer than the longest of them."""
        return max(self._moments) - min(self._moments) - max(cost.seconds for cost in self.costs)

    async def _timed(self, task: ReduceTask, attempt: int) -> ReduceResult:
        """One call through a free door. The loop must not wait for it: there are enough."""
        with self._scene.doors.one() as endpoint:
            moved = through(task, self._scene.bucket(endpoint), self._scene.bucket_name)
            started, peak = time.monotonic(), 0
            try:
                result = await super().invoke(moved, attempt)
            except OutOfMemory:
                self.oom = True
                raise
            else:
                peak = result.peak_rss_bytes
                return result
            finally:
                # Whatever the end, Lambda would bill it.
                ended = time.monotonic()
                self._moments += started, ended
                self.costs.append(CallCost(0, ended - started, peak))


@dataclass(frozen=True)
class Ours:
    """GradsSharding with M shards. Other methods than the mean let all updates weigh the same."""

    shards: int
    method: str = "FedAvg"
    waves: int = 1
    """The functions run in so many groups, one after another, where the machine cannot give all of them
    their share at once. Of their time only that of the longest call counts then."""

    @property
    def name(self) -> str:
        """As the page names it."""
        return f"ours M={self.shards}"

    def run(self, scene: Scene, work: Workload, memory_mib: int) -> Ran:
        """One round, from the listing of updates to the manifest."""
        return asyncio.run(self._run(scene, work, memory_mib))

    async def _run(self, scene: Scene, work: Workload, memory_mib: int) -> Ran:
        output = f"out/{next(scene.numbers)}.safetensors"
        bucket = scene.bucket()
        platform = MeasuredPlatform(scene, memory_mib, self.shards // self.waves)
        try:
            spec = self._spec(scene, work, memory_mib, output)
            finished = await run_round(
                spec, bucket, bucket, platform, False, lambda _step, _calls: None
            )
        finally:
            await platform.close()
            scene.functions.sweep()
        if not finished.succeeded and not platform.oom and "emory" not in finished.reason:
            raise FunctionBroke(f"{self.name}: {finished.reason}: {finished.message}")
        uncounted = platform.seconds_of_turns() if self.waves > 1 and finished.succeeded else 0.0
        return Ran(not finished.succeeded, tuple(platform.costs), (output,), uncounted)

    def _spec(self, scene: Scene, work: Workload, memory_mib: int, output: str) -> RoundSpec:
        server = scene.store.server
        return parse_round(
            {
                "apiVersion": "gradsharding.dev/v1alpha1",
                "kind": "AggregationRound",
                "metadata": {"name": "benchmark"},
                "spec": {
                    "store": {"endpoint": server.endpoint, "region": server.region},
                    "updates": {
                        "bucket": scene.bucket_name,
                        "prefix": work.updates_prefix,
                        "minCount": work.clients,
                        "maxCount": work.clients,
                    },
                    "aggregation": {
                        "method": self.method,
                        "weighting": "NumExamples" if self.method == "FedAvg" else "Uniform",
                    },
                    "output": {"bucket": scene.bucket_name, "key": output},
                    "function": {
                        "memoryMiB": memory_mib,
                        "timeoutSeconds": TIMEOUT_SECONDS,
                        "maxConcurrency": self.shards,
                        "shards": self.shards,
                        "backoffLimit": 0,
                        **(ON_LAMBDA if scene.lambda_limits else {}),
                    },
                },
            }
        )


def through(task: ReduceTask, bucket: S3Bucket, name: str) -> ReduceTask:
    """The same task with URLs that are signed for another door of the same bucket."""

    def key_of(url: str) -> str:
        return unquote(urlsplit(url).path).removeprefix(f"/{name}/")

    def get(url: str) -> str:
        version = parse_qs(urlsplit(url).query).get("versionId", [None])[0]
        return bucket.presign_get(key_of(url), version, _LIFETIME)

    def part(url: str) -> str:
        query = parse_qs(urlsplit(url).query)
        number = int(query["partNumber"][0])
        return bucket.presign_part(key_of(url), query["uploadId"][0], number, _LIFETIME)

    return replace(
        task,
        sources=tuple(
            replace(s, objects=tuple(replace(o, url=get(o.url)) for o in s.objects))
            for s in task.sources
        ),
        parts=tuple(replace(p, url=part(p.url)) for p in task.parts),
        header=task.header and replace(task.header, url=get(task.header.url)),
        record_url=bucket.presign_put(key_of(task.record_url), _LIFETIME),
    )
