"""Run one reducer, or one function of the paper's baseline, in its own process.

Updates are flat ``.npy`` objects. The reducer is given their data offset, so both can read the same objects.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

import numpy as np
from harness import measured
from harness.native import RangeJob
from harness.specs import fedavg_task, header_key
from harness.updates import URL_LIFETIME, npy_header, put

from gradsharding.planning.outputs.parts import cut
from gradsharding.platforms.base import FunctionSpec, OutOfMemory
from gradsharding.platforms.local.platform import LocalPlatform
from gradsharding.store.credentials import static
from gradsharding.store.s3.s3_bucket import S3Bucket
from gradsharding_reducer.reading.blocks import blocks
from gradsharding_reducer.task import (
    DTYPES,
    Extent,
    Outcome,
    ReduceResult,
    ReduceTask,
    Run,
    Source,
    SourceObject,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from gradsharding.planning.sizing.memory import Sizing

MIB = 1 << 20
OUTPUT_HEADER = b"{}".ljust(1024)
"""A placeholder of realistic length. The output is never completed, so it need not be valid."""

_OUTPUT_KEY = "output"
_UPLOAD_PART = 16 * MIB


class Update(NamedTuple):
    """An object with ``size`` bytes of elements starting at ``offset``."""

    key: str
    etag: str
    dtype: str
    size: int
    offset: int


def slices(update: Update, size: int) -> list[Update]:
    """Split an update into updates of ``size`` bytes that share its object."""
    return [
        update._replace(offset=update.offset + at, size=size) for at in range(0, update.size, size)
    ]


class Invocation(NamedTuple):
    """The resource usage of one function. Only ``seconds`` excludes interpreter startup."""

    bytes_read: int
    seconds: float
    cpu_seconds: float
    rss_bytes: int
    stages: Mapping[str, float]

    @property
    def rate(self) -> float:
        """Return the bytes read per second of the whole invocation, including folding and writing."""
        return self.bytes_read / self.seconds

    @property
    def cpu_per_gb(self) -> float:
        """CPU seconds per 10^9 bytes read."""
        return self.cpu_seconds / self.bytes_read * 1e9


@dataclass(frozen=True)
class ReducerRunner:
    """Upload updates to one bucket and run functions on them. ``store`` comes from ``MeasuredStore.access``."""

    store: Mapping[str, str]
    bucket: S3Bucket

    @staticmethod
    def on(store: Mapping[str, str]) -> ReducerRunner:
        keys = static(store["access_key"], store["secret_key"])
        ca_pem = Path(store["ca_file"]).read_text() if "ca_file" in store else None
        return ReducerRunner(
            store,
            S3Bucket.connect(store["endpoint"], store["bucket"], store["region"], keys, ca_pem),
        )

    def through(self, endpoint: str) -> ReducerRunner:
        """Return a runner that reaches the same bucket through a proxy."""
        return ReducerRunner.on({**self.store, "endpoint": endpoint})

    def upload(self, key: str, size: int, dtype: str = "F32") -> Update:
        """Upload an update of ``size`` bytes, replacing any object under ``key``."""
        self.bucket.delete([key])
        header = npy_header(size // DTYPES[dtype], {"F32": "<f4", "BF16": "<u2"}[dtype])
        put(self.bucket, key, header, _parts(size, dtype))
        info = self.bucket.stat(key)
        assert info is not None
        return Update(key, info.etag, dtype, size, len(header))

    def task(self, updates: Sequence[Update], sizing: Sizing, upload: str) -> ReduceTask:
        """Return a task that averages the updates into the multipart upload ``upload``."""
        self.bucket.put(header_key(_OUTPUT_KEY), OUTPUT_HEADER)
        return fedavg_task(
            self.bucket,
            (self._source(update, 1 + i) for i, update in enumerate(updates)),
            Run(updates[0].dtype, 0, updates[0].size),
            sizing,
            output=_OUTPUT_KEY,
            upload=upload,
            header=OUTPUT_HEADER,
            budget_seconds=3600,
        )

    def _source(self, update: Update, weight: int) -> Source:
        target = SourceObject(self.bucket.presign_get(update.key, None, URL_LIFETIME), update.etag)
        return Source("update", weight, (target,), (Extent(0, update.size, 0, update.offset),))

    def reduce(
        self, updates: Sequence[Update], sizing: Sizing, python: str = sys.executable
    ) -> Invocation:
        """Run the reducer once, without a memory cap."""
        upload = self.bucket.create_upload(_OUTPUT_KEY)
        try:
            task = self.task(updates, sizing, upload)
            outcome = measured.run(
                [python, "-m", "gradsharding_reducer"],
                task.to_json(),
                {
                    "GRADSHARDING_ALLOWED_ORIGINS": self.bucket.origin,
                    "GRADSHARDING_CA_FILE": self.store.get("ca_file", ""),
                    "OPENBLAS_NUM_THREADS": "1",
                },
            )
        finally:
            self.bucket.abort_upload(_OUTPUT_KEY, upload)
        result = ReduceResult.from_json(outcome.stdout)
        if result.outcome is not Outcome.DONE:
            raise SystemExit(
                f"The reducer returned {result.outcome}: {result.refusal or result.bad or result.faults}"
            )
        seconds = result.finished - result.started
        return Invocation(
            result.bytes_read, seconds, outcome.cpu_seconds, outcome.rss_bytes, result.seconds
        )

    def reduce_capped(
        self, updates: Sequence[Update], sizing: Sizing, memory_mib: int, runs: int
    ) -> list[ReduceResult]:
        """Run the reducer under a kernel-enforced cap, and return the results of the successful runs."""
        return asyncio.run(self._reduce_capped(updates, sizing, memory_mib, runs))

    async def _reduce_capped(
        self, updates: Sequence[Update], sizing: Sizing, memory_mib: int, runs: int
    ) -> list[ReduceResult]:
        platform, results = LocalPlatform(), []
        await platform.prepare(FunctionSpec(memory_mib, 300, 1, 1, (self.bucket.origin,)))
        try:
            for _ in range(runs):
                upload = self.bucket.create_upload(_OUTPUT_KEY)
                with contextlib.suppress(OutOfMemory):
                    results.append(await platform.invoke(self.task(updates, sizing, upload), 1))
                self.bucket.abort_upload(_OUTPUT_KEY, upload)
        finally:
            await platform.release()
        return [result for result in results if result.outcome is Outcome.DONE]

    def paper(self, updates: Sequence[Update]) -> Invocation:
        """Run the paper's baseline once on the same objects."""
        job: dict[str, Any] = {
            **self.store,
            "keys": [update.key for update in updates],
            "output_key": "paper-output",
        }
        script = Path(__file__).parents[1] / "baselines" / "paper.py"
        outcome = measured.run(
            [sys.executable, str(script)], json.dumps(job).encode(), {"OPENBLAS_NUM_THREADS": "1"}
        )
        response = json.loads(outcome.stdout)
        return Invocation(
            response["bytes_read"], response["seconds"], outcome.cpu_seconds, outcome.rss_bytes, {}
        )

    def ranges(self, updates: Sequence[Update], sizing: Sizing) -> list[RangeJob]:
        """Return the ranges that the reducer would read, in its order, for the C client."""
        size = updates[0].size
        runs = (Run(updates[0].dtype, 0, size),)
        urls = [
            urlsplit(self.bucket.presign_get(update.key, None, URL_LIFETIME)) for update in updates
        ]
        return [
            RangeJob(
                url.hostname or "",
                url.port or 80,
                f"{url.path}?{url.query}",
                update.etag,
                update.offset + block.start,
                block.end - block.start,
            )
            for part in cut(runs, size, len(OUTPUT_HEADER), sizing.part_bytes)
            for block in blocks(
                runs, part.start, part.end, sizing.range_bytes, sizing.range_bytes // 4
            )
            for update, url in zip(updates, urls, strict=True)
        ]


def _parts(size: int, dtype: str) -> Iterator[NDArray[Any]]:
    """Yield ``size`` bytes of finite values by repeating one random block."""
    values = np.random.default_rng(0).standard_normal(_UPLOAD_PART // DTYPES[dtype], np.float32)
    block = (values.view(np.uint32) >> 16).astype("<u2") if dtype == "BF16" else values
    for start in range(0, size, _UPLOAD_PART):
        yield block[: (size - start) // DTYPES[dtype]]
