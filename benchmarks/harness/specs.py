"""Build the round specs and reducer tasks that the benchmarks run."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

from harness.updates import URL_LIFETIME

from gradsharding._coordinator.planning.outputs.parts import cut
from gradsharding.api.spec import parse_round
from gradsharding_reducer.task import Header, Method, Part, ReduceTask, Tuning

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from harness.updates import Workload

    from gradsharding._coordinator.planning.sizing.memory import Sizing
    from gradsharding._shared.store.s3.s3_bucket import S3Bucket
    from gradsharding.api.spec import RoundSpec
    from gradsharding_reducer.task import Run, Source

TIMEOUT_SECONDS = 900
"""Lambda's maximum, used for every function."""


def round_spec(work: Workload, **settings: Any) -> RoundSpec:
    """Return the parsed ``round_document``."""
    return parse_round(round_document(work, **settings))


def round_document(
    work: Workload,
    *,
    store: Mapping[str, str],
    bucket: str,
    output: Mapping[str, str],
    memory_mib: int | None,
    shards: int | None,
    content: str | None = None,
    aggregation: Mapping[str, Any] | None = None,
    function: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return a round over all clients of a workload, with concurrent shards and no retries.

    ``store``, ``output``, ``aggregation`` and ``function`` are sections of the spec. If ``shards`` is None,
    the planner chooses the count, up to the default concurrency.
    """
    count = {"minCount": work.clients, "maxCount": work.clients}
    updates = {"bucket": bucket, "prefix": work.updates_prefix, **count}
    if content:
        updates["content"] = content
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationRound",
        "metadata": {"name": "benchmark"},
        "spec": {
            "store": dict(store),
            "updates": updates,
            "aggregation": dict(aggregation or {}),
            "output": {"bucket": bucket, **output},
            "function": {
                "memoryMiB": memory_mib,
                "timeoutSeconds": TIMEOUT_SECONDS,
                "backoffLimit": 0,
                **({"maxConcurrency": shards, "shards": shards} if shards else {}),
                **(function or {}),
            },
        },
    }


def fedavg_task(
    bucket: S3Bucket,
    sources: Iterable[Source],
    run: Run,
    sizing: Sizing,
    *,
    output: str,
    upload: str,
    header: bytes,
    budget_seconds: float = TIMEOUT_SECONDS,
) -> ReduceTask:
    """Return a task that averages whole sources into the multipart upload of ``output``.

    The caller stores ``header`` under ``header_key(output)``.
    """
    return ReduceTask(
        round="benchmark",
        revision=1,
        shard=0,
        plan="0" * 64,
        method=Method("FedAvg"),
        sources=tuple(sources),
        runs=(run,),
        parts=tuple(
            Part(
                0,
                p.number,
                p.start,
                p.end,
                bucket.presign_part(output, upload, p.number, URL_LIFETIME),
            )
            for p in cut((run,), run.end, len(header), sizing.part_bytes)
        ),
        header=Header(
            bucket.presign_get(header_key(output), None, URL_LIFETIME),
            len(header),
            hashlib.sha256(header).hexdigest(),
        ),
        record_url=bucket.presign_put(f"{output}.record", URL_LIFETIME),
        budget_seconds=float(budget_seconds),
        tuning=Tuning(sizing.range_bytes, sizing.prefetch, sizing.is_streamed),
    )


def header_key(output: str) -> str:
    """Return the key from which a task reads the header of its output."""
    return f"{output}.header"
