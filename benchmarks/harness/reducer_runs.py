"""Run one reducer in its own process, on flat F32 updates, and list the ranges that it reads."""

from __future__ import annotations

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

from gradsharding._coordinator.planning.outputs.parts import cut
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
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

    from gradsharding._coordinator.planning.sizing.memory import Sizing

MIB = 1 << 20
OUTPUT_HEADER = b"{}".ljust(1024)
"""A placeholder of realistic length. The output is never completed, so it need not be valid."""

_OUTPUT_KEY = "output"
_UPLOAD_PART = 16 * MIB
_WIDTH = DTYPES["F32"]


class Update(NamedTuple):
    """An object with ``size`` bytes of elements starting at ``offset``."""

    key: str
    etag: str
    size: int
    offset: int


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

    def upload(self, key: str, size: int) -> Update:
        """Upload an update of ``size`` bytes, replacing any object under ``key``."""
        self.bucket.delete([key])
        header = npy_header(size // _WIDTH)
        put(self.bucket, key, header, _parts(size))
        info = self.bucket.stat(key)
        assert info is not None
        return Update(key, info.etag, size, len(header))

    def task(self, updates: Sequence[Update], sizing: Sizing, upload: str) -> ReduceTask:
        """Return a task that averages the updates into the multipart upload ``upload``."""
        self.bucket.put(header_key(_OUTPUT_KEY), OUTPUT_HEADER)
        return fedavg_task(
            self.bucket,
            (self._source(update, 1 + i) for i, update in enumerate(updates)),
            Run("F32", 0, updates[0].size),
            sizing,
            output=_OUTPUT_KEY,
            upload=upload,
            header=OUTPUT_HEADER,
            budget_seconds=3600,
        )

    def _source(self, update: Update, weight: int) -> Source:
        target = SourceObject(self.bucket.presign_get(update.key, None, URL_LIFETIME), update.etag)
        return Source("update", weight, (target,), (Extent(0, update.size, 0, update.offset),))

    def reduce(self, updates: Sequence[Update], sizing: Sizing) -> float:
        """Run the reducer once, without a memory cap, and return its CPU seconds."""
        upload = self.bucket.create_upload(_OUTPUT_KEY)
        try:
            task = self.task(updates, sizing, upload)
            outcome = measured.run(
                [sys.executable, "-m", "gradsharding_reducer"],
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
        return outcome.cpu_seconds

    def ranges(self, updates: Sequence[Update], sizing: Sizing) -> list[RangeJob]:
        """Return the ranges that the reducer would read, in its order, for the C client."""
        size = updates[0].size
        runs = (Run("F32", 0, size),)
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


def _parts(size: int) -> Iterator[NDArray[Any]]:
    """Yield ``size`` bytes of finite values by repeating one random block."""
    block = np.random.default_rng(0).standard_normal(_UPLOAD_PART // _WIDTH, np.float32)
    for start in range(0, size, _UPLOAD_PART):
        yield block[: (size - start) // _WIDTH]
