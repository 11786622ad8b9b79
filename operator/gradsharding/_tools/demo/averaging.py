"""Define, run and measure one demo round, and compute its reference mean with NumPy."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np

from gradsharding._coordinator.rounds.report import report
from gradsharding.api.spec import RoundSpec, parse_round
from gradsharding.errors import RoundFailed

if TYPE_CHECKING:
    from gradsharding._coordinator.rounds.state.step import Finished
    from gradsharding._shared.store import Bucket
    from gradsharding._tools.demo.training import F32

MEMORY_MIB = 128
"""Memory limit of one reducer, equal to the smallest AWS Lambda size."""
REDUCERS = 4
TIMEOUT_SECONDS = 300

TILE = 1 << 16
"""Elements averaged at a time; small enough to stay in the CPU cache."""

Average = Callable[[RoundSpec], "Finished"]
"""A function that runs a round to completion, like ``gradsharding run``."""


@dataclass(frozen=True, slots=True)
class RoundRun:
    """Resource usage of one round, as reported by its reducers.

    ``at_once`` is the peak number of concurrent processes, and ``peak_bytes`` is the highest
    resident memory of any of them. Field names are keys of ``demo --json``.
    """

    shards: int
    at_once: int
    cap: str
    peak_bytes: int
    bytes_read: int
    seconds: float


def round_spec(
    bucket: Bucket, folder: str, clients: int, aggregation: Mapping[str, Any] | None = None
) -> RoundSpec:
    """Build a round that aggregates ``<folder>/updates/`` into ``<folder>/model.safetensors``."""
    return parse_round(
        {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationRound",
            "metadata": {"name": folder.replace("/", "-")},
            "spec": {
                "store": {"endpoint": bucket.origin},
                "updates": {
                    "bucket": bucket.name,
                    "prefix": f"{folder}/updates/",
                    "minCount": clients,
                    "maxCount": clients,
                },
                "aggregation": aggregation or {},
                "output": {"bucket": bucket.name, "key": f"{folder}/model.safetensors"},
                "function": {
                    "memoryMiB": MEMORY_MIB,
                    "timeoutSeconds": TIMEOUT_SECONDS,
                    "maxConcurrency": REDUCERS,
                    "shards": REDUCERS,
                },
            },
        }
    )


def run(spec: RoundSpec, average: Average) -> RoundRun:
    """Run a round and measure it. Raises RoundFailed and any error from ``average``."""
    started = time.monotonic()
    finished = average(spec)
    seconds = time.monotonic() - started
    if not finished.succeeded:
        raise RoundFailed(
            finished.reason, f"aggregation of {spec.updates.prefix} failed: {finished.message}"
        )
    result = report(finished, spec.output.bucket, spec.output.key, seconds)
    attempts = finished.document["attempts"]
    return RoundRun(
        shards=result["shards"]["succeeded"],
        at_once=peak_concurrency(
            [(attempt["started"], attempt["finished"]) for attempt in attempts]
        ),
        cap=", ".join(
            sorted({attempt["memory_cap"] for attempt in attempts if attempt["memory_cap"]})
        ),
        peak_bytes=result["max_reducer_rss_bytes"],
        bytes_read=result["bytes_read"],
        seconds=seconds,
    )


def peak_concurrency(intervals: Sequence[tuple[float, float]]) -> int:
    """Return the maximum number of overlapping (start, end) intervals."""
    edges = sorted([(start, 1) for start, _ in intervals] + [(end, -1) for _, end in intervals])
    return max(accumulate((change for _, change in edges), initial=0))


def weighted_mean(values: Sequence[F32], examples: Sequence[int]) -> F32:
    """Compute the exact reference mean: integer weights, ordered float64 sums, one rounding."""
    flat = [value.reshape(-1) for value in values]
    mean = np.empty(values[0].size, np.float32)
    for start in range(0, mean.size, TILE):
        products = [
            np.float64(count) * value[start : start + TILE].astype(np.float64)
            for count, value in zip(examples, flat, strict=True)
        ]
        mean[start : start + TILE] = functools.reduce(np.add, products) / np.float64(sum(examples))
    return mean.reshape(values[0].shape)


def same_bits(left: F32, right: F32) -> bool:
    """Compare two arrays bit for bit, so that -0.0 differs from 0.0."""
    return left.shape == right.shape and np.array_equal(left.view(np.uint32), right.view(np.uint32))
