"""Time one round, series or transfer in a process of its own, which has seen no earlier request.

It reads its job from standard input, and prints the seconds and the number of repeated requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import time
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from baselines.ours import resign
from harness.backend import BUCKET

from gradsharding import client, sdk
from gradsharding.api.spec import parse_round
from gradsharding.platforms.local.platform import LocalPlatform
from gradsharding.sdk.rounds import run_on_platform
from gradsharding.store.credentials import static
from gradsharding.store.s3.s3_bucket import S3Bucket
from gradsharding.store.wire.requests import LAGGED_REQUESTS

if TYPE_CHECKING:
    from gradsharding.platforms.base import FunctionSpec
    from gradsharding_reducer.task import ReduceResult, ReduceTask


class _LinkedPlatform(LocalPlatform):
    """Local reducers, which reach the store through other links than the coordinator."""

    def __init__(self, first: str, others: str) -> None:
        super().__init__()
        self._first = first
        self._others = others
        self.invocations = 0
        self.retries = 0

    def start_early(self, function: FunctionSpec) -> None:
        super().start_early(replace(function, origins=(self._first, self._others)))

    async def prepare(self, function: FunctionSpec) -> None:
        await super().prepare(replace(function, origins=(self._first, self._others)))

    def turn(self, round_: str) -> contextlib.nullcontext[None]:  # noqa: ARG002 (protocol)
        """Admit every invocation, as for a distant store."""
        return contextlib.nullcontext()

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:
        endpoint = self._others if self.invocations else self._first
        self.invocations += 1
        result = await super().invoke(resign(task, _bucket(endpoint), BUCKET), attempt)
        self.retries += result.retries
        return result


def _bucket(endpoint: str) -> S3Bucket:
    keys = static(os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
    return S3Bucket.connect(endpoint, BUCKET, "us-east-1", keys, None)


def _round(endpoint: str, resource: dict[str, Any], first: str, others: str) -> dict[str, Any]:
    bucket = _bucket(endpoint)
    platform = _LinkedPlatform(first, others)
    work = run_on_platform(parse_round(resource), bucket, bucket, platform, False, lambda *_: None)
    finished = asyncio.run(work)
    if not finished.succeeded:
        raise SystemExit(finished.message)
    return {"repeats": platform.retries, "invocations": platform.invocations}


def _series(endpoint: str, resource: dict[str, Any]) -> dict[str, Any]:
    ends = [time.monotonic()]
    sdk.run_series(resource, endpoint=endpoint, on_round=lambda _: ends.append(time.monotonic()))
    return {"rounds": [end - start for start, end in pairwise(ends)]}


def _upload(endpoint: str, key: str, file: str) -> dict[str, Any]:
    client.upload(file, client.Store.from_environment(endpoint, BUCKET), key)
    return {}


def _download(endpoint: str, key: str, file: str) -> dict[str, Any]:
    client.download(client.Store.from_environment(endpoint, BUCKET), key, file)
    return {}


def main() -> None:
    """Run the job."""
    job = json.load(sys.stdin)
    activities = {"round": _round, "series": _series, "upload": _upload, "download": _download}
    activity = activities[job.pop("activity")]
    started = time.monotonic()
    result = activity(**job)
    result["seconds"] = time.monotonic() - started
    result["repeats"] = result.get("repeats", 0) + LAGGED_REQUESTS.count
    print(json.dumps(result))


if __name__ == "__main__":
    main()
