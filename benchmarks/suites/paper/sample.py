"""Run a round of GradsSharding in which only the largest shard is computed.

The coordinator plans, signs and commits the whole round. The other shards' parts are placeholders,
which are uploaded while the clock is stopped.
"""

from __future__ import annotations

import asyncio
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING

import urllib3
from baselines.ours import MeasuredPlatform
from harness.functions import MIB
from harness.updates import URL_LIFETIME

from gradsharding_reducer.task import Outcome, PartResult, Runtime
from gradsharding_reducer.task.record_checksum import with_checksum

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.backend import LocalBackend

    from gradsharding._coordinator.platforms.local.pool import ReducerPool
    from gradsharding_reducer.task import OutputKind, ReduceResult, ReduceTask

PLACEHOLDER_BYTES = 5 * MIB
"""The smallest part that S3 accepts."""

_READ_BYTES = 4 * MIB
_UPLOADERS = 2


class SampledPlatform(MeasuredPlatform):
    """Waits for the task of every shard, invokes the largest, and responds for the others."""

    def __init__(
        self, backend: LocalBackend, memory_mib: int, shards: int, pool: ReducerPool
    ) -> None:
        super().__init__(backend, memory_mib, 1, pool)
        self._tasks: dict[int, ReduceTask] = {}
        self._all_signed = asyncio.Barrier(shards)
        self._has_responded = asyncio.Event()
        self._placeholders: dict[int, ReduceResult] = {}
        self._results: list[ReduceResult] = []
        self.stopped_seconds = 0.0

    @cached_property
    def largest(self) -> ReduceTask:
        """Return the first task of the shard that is computed, once all are signed."""
        return max(self._tasks.values(), key=lambda task: (_model_bytes(task), task.shard))

    @property
    def scale(self) -> float:
        """Return the size of the model as a multiple of that shard's."""
        return sum(map(_model_bytes, self._tasks.values())) / _model_bytes(self.largest)

    @property
    def omitted_gets(self) -> int:
        """Return the reads that the other shards would have made."""
        return len(self._placeholders) * sum(result.gets for result in self._results)

    @property
    def omitted_puts(self) -> int:
        """Return the further records that they would have written, had they resumed as often."""
        return len(self._placeholders) * (len(self._results) - 1)

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:
        """Respond for all shards when the largest does, as if they had run beside it."""
        if task.shard not in self._tasks:
            self._tasks[task.shard] = task
            await self._all_signed.wait()
        if task.shard != self.largest.shard:
            await self._has_responded.wait()
            return self._placeholders[task.shard]
        result = await super().invoke(task, attempt)
        self._results.append(result)
        if not self._has_responded.is_set():
            self._upload_placeholders(result)
            self._has_responded.set()
        return result

    def computed_range(self, kind: OutputKind) -> range:
        """Return the computed bytes of an output, as offsets in the data of a whole round's."""
        parts = dict(self.largest.outputs)[kind].parts
        return range(parts[0].start, parts[-1].end)

    def computed_bytes(self, kind: OutputKind, key: str) -> Iterator[bytes]:
        """Read those bytes from the committed output, where they follow the placeholders."""
        output = dict(self.largest.outputs)[kind]
        first = (output.parts[0].number - 1) * PLACEHOLDER_BYTES + output.header_bytes(0)
        last = first + len(self.computed_range(kind)) - 1
        url = self._backend.bucket().presign_get(key, None, URL_LIFETIME)
        request = urllib.request.Request(url, headers={"Range": f"bytes={first}-{last}"})
        with urllib.request.urlopen(request) as response:
            while data := response.read(_READ_BYTES):
                yield data

    def _upload_placeholders(self, computed: ReduceResult) -> None:
        """Block the event loop, so that the coordinator starts nothing while the clock stops."""
        started = time.monotonic()
        others = [
            self._unlimited_task(task)
            for task in self._tasks.values()
            if task.shard != computed.shard
        ]
        with (
            urllib3.PoolManager(maxsize=_UPLOADERS) as http,
            ThreadPoolExecutor(_UPLOADERS) as pool,
        ):
            for result in pool.map(lambda task: _placeholder(http, task, computed), others):
                self._placeholders[result.shard] = result
        self.stopped_seconds = time.monotonic() - started


def _model_bytes(task: ReduceTask) -> int:
    return task.parts[-1].end - task.parts[0].start


def _placeholder(
    http: urllib3.PoolManager, task: ReduceTask, computed: ReduceResult
) -> ReduceResult:
    """Make the writes of a shard's function, with zeros for its values."""
    parts = []
    for _, output in task.outputs:
        for index, part in enumerate(output.parts):
            # The coordinator recognizes its outputs by their headers.
            has_header = output.header_bytes(index) > 0
            header = http.request("GET", output.header.url).data if has_header else b""
            response = http.request("PUT", part.url, body=header.ljust(PLACEHOLDER_BYTES, b"\0"))
            if response.status != 200:
                raise SystemExit(f"The store rejected a part (HTTP {response.status}). Is it full?")
            etag = response.headers["ETag"].strip('"')
            size = output.body_bytes(index)
            parts.append(PartResult(part.output, part.number, size, etag, sha256="0" * 64))
    parts.sort(key=lambda part: (part.number, part.output))
    result = replace(computed, shard=task.shard, outcome=Outcome.DONE, parts=tuple(parts))
    record = replace(result, runtime=Runtime())  # only the platform's response has it
    http.request("PUT", task.record_url, body=with_checksum(record.to_json()))
    return result
