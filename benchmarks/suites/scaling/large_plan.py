"""Plan a round of 1,000 clients and 100 GB, and check it against the limits of S3 and Lambda.

Collection, planning, signing and the estimate use the production code. Only the bucket is fake: it serves headers
and object sizes, but no data.
"""

from __future__ import annotations

import hashlib
from dataclasses import asdict, dataclass
from math import ceil
from typing import TYPE_CHECKING, Any

from harness import layouts
from harness.specs import TIMEOUT_SECONDS, round_spec
from harness.updates import Workload, safetensors_header

from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.estimates.cost import TIMEOUT_MARGIN, Work, of_updates
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.pace import BYTES_PER_SECOND
from gradsharding._coordinator.planning.sizing.task_size import MAX_TASK_BYTES
from gradsharding._coordinator.platforms.aws_lambda.platform import pack
from gradsharding._coordinator.platforms.aws_lambda.prices import RATES, estimate
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.rounds.reading import header_worker
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._shared.store import ObjectInfo
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.transfer_sizes import part_size
from gradsharding.api.platforms import LAMBDA
from gradsharding.api.spec import RoundSpec, cli_uid
from gradsharding_reducer.task import Outcome, ReduceResult
from gradsharding_reducer.task.reduce_result import PartResult

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.layouts import Layout

    from gradsharding._coordinator.planning.estimates.compare import Estimate
    from gradsharding._coordinator.planning.plan import Plan
    from gradsharding_reducer.task import ReduceTask

MIB, TIB = 1 << 20, 1 << 40
CLIENTS = 1000
MEMORY_MIB, SHARDS = 256, 350
SESSION_TOKEN = "".join(hashlib.sha512(bytes([n])).hexdigest() for n in range(8))
"""A role's session token, which makes presigned URLs long."""

GETS_PER_SECOND, PUTS_PER_SECOND = 5500, 3500
"""The guaranteed request rates per prefix:
https://docs.aws.amazon.com/AmazonS3/latest/userguide/optimizing-performance.html"""

OBJECT_BYTES = 5 * TIB
PART_BYTES = (5 * MIB, 5 << 30)
PARTS, KEY_BYTES = 10_000, 1024
"""https://docs.aws.amazon.com/AmazonS3/latest/userguide/qfacts.html"""

URL_SECONDS = 7 * 24 * 3600
PAYLOAD_BYTES = 6 * MIB
CONCURRENCY = 1000
"""The default account quota: https://docs.aws.amazon.com/lambda/latest/dg/gettingstarted-limits.html"""

SHARDS_COMPARED = (50, 100, 200, 350, 500, 1000)


@dataclass(frozen=True)
class Limit:
    """A quantity of the plan and its limit, which is a minimum if ``at_least`` is true."""

    whose: str
    what: str
    value: float
    limit: float
    at_least: bool = False

    @property
    def holds(self) -> bool:
        """Return whether the plan is within the limit."""
        return self.value >= self.limit if self.at_least else self.value <= self.limit


class Headers:
    """A fake bucket of updates that have headers but no data."""

    def __init__(self, layout: Layout, clients: int) -> None:
        self._headers = {
            f"updates/{client:05}.safetensors": safetensors_header(layout, 100 + 37 * client)
            for client in range(clients)
        }
        self._size = layout.size

    def list(self, _prefix: str, _most: int | None = None) -> Iterator[ObjectInfo]:
        """List all updates."""
        return (info for key in self._headers if (info := self.stat(key)))

    def stat(self, key: str, _version: str | None = None) -> ObjectInfo:
        """Return the metadata that the full object would have."""
        size = len(self._headers[key]) + self._size
        etag = f"{hashlib.md5(key.encode()).hexdigest()}-{ceil(size / part_size(size))}"
        return ObjectInfo(key, size, etag, "2026-01-01T00:00:00Z")

    def read(self, key: str, start: int, length: int, *_: object) -> bytes:
        """Read a range. The values after the header are zeros."""
        return self._headers[key][start : start + length].ljust(length, b"\0")

    def read_first(self, key: str, length: int, _etag: str) -> tuple[ObjectInfo, bytes]:
        """Return the metadata and the first bytes of an object."""
        return self.stat(key), self.read(key, 0, length)


def measure(
    layout: Layout | None = None, clients: int = CLIENTS, shards: int = SHARDS
) -> dict[str, Any]:
    """Return the plan's sizes, limits and estimates as JSON data."""
    layout = layout or layouts.decoder(55)
    spec = _spec(clients, shards)
    collected = Collector.of(Headers(layout, clients), spec).collect()  # type: ignore[arg-type]
    header_worker.end()
    plan = propose(spec, cli_uid(spec), collected)
    tasks = _tasks(spec, plan)
    work = _work(spec, plan)
    chosen = estimate(work, MEMORY_MIB, shards, shards)
    compared = [estimate(work, MEMORY_MIB, count, count) for count in SHARDS_COMPARED]
    return {
        "model_bytes": plan.layout.size,
        "tensors": len(plan.layout.tensors),
        "clients": len(plan.participants),
        "memory_mib": MEMORY_MIB,
        "shards": len(plan.shards),
        "timeout_seconds": TIMEOUT_SECONDS,
        "bytes_to_read": plan.bytes_to_read,
        "parts": len(plan.parts),
        "part_bytes": plan.sizing.part_bytes,
        "range_bytes": plan.sizing.range_bytes,
        "prefetch": plan.sizing.prefetch,
        "plan_bytes": len(plan.to_json()),
        "estimate": _estimated(chosen, plan),
        "compared": [_estimated(one, plan) for one in compared],
        "limits": [asdict(one) | {"holds": one.holds} for one in limits(plan, chosen, tasks)],
    }


def limits(plan: Plan, estimated: Estimate, tasks: dict[str, float]) -> list[Limit]:
    """Return every limit of S3 and Lambda that a round could reach."""
    size = plan.layout.size + plan.header_length
    lengths = plan.model_file(1).sizes
    uploads = ceil(size / part_size(size))
    peak = memory.Footprint(
        header_bytes=plan.header_length,
        sources=len(plan.participants),
        task_bytes=plan.task_bytes,
        run_density=plan.tasks.run_density,
        method=plan.aggregation,
        bodies=plan.tasks.bodies,
    ).predict_peak(plan.sizing)
    part_seconds = len(plan.participants) * max(lengths) / BYTES_PER_SECOND
    keys = [p.key for p in plan.participants] + [plan.output_key]
    return [
        Limit("S3", "update size (bytes)", size, OBJECT_BYTES),
        Limit("S3", "upload parts", uploads, PARTS),
        Limit("S3", "output size (bytes)", size, OBJECT_BYTES),
        Limit("S3", "output parts", len(plan.parts), PARTS),
        Limit("S3", "smallest part except the last (bytes)", min(lengths[:-1]), PART_BYTES[0], True),
        Limit("S3", "largest part (bytes)", max(lengths), PART_BYTES[1]),
        Limit("S3", "longest key (bytes)", max(len(k.encode()) for k in keys), KEY_BYTES),
        Limit("S3", "GETs per second and prefix", gets_per_second(estimated), GETS_PER_SECOND),
        Limit("S3", "PUTs per second and prefix", len(plan.parts) / estimated.seconds, PUTS_PER_SECOND),
        Limit("S3", "URL lifetime (s)", tasks["url_seconds"], URL_SECONDS),
        Limit("Lambda", "function memory (MiB)", MEMORY_MIB, LAMBDA.capabilities.memory_mib[-1]),
        Limit("Lambda", "predicted peak memory (bytes)", peak, MEMORY_MIB * MIB),
        Limit("Lambda", "timeout (s)", TIMEOUT_SECONDS, LAMBDA.capabilities.timeout_seconds[-1]),
        Limit(
            "Lambda", "time for one part at 50 MB/s (s)", part_seconds, TIMEOUT_SECONDS - TIMEOUT_MARGIN
        ),
        Limit("Lambda", "largest request (bytes)", tasks["sent"], PAYLOAD_BYTES),
        Limit("Lambda", "largest response (bytes)", tasks["response"], PAYLOAD_BYTES),
        Limit("Lambda", "concurrent functions", len(plan.shards), CONCURRENCY),
        Limit("GradsSharding", "largest decompressed task (bytes)", tasks["unpacked"], MAX_TASK_BYTES),
    ]  # fmt: skip


def gets_per_second(estimated: Estimate) -> float:
    """Return the GET rate of all functions at full bandwidth."""
    return estimated.shards * RATES.function_rate / estimated.sizing.range_bytes


def _estimated(estimated: Estimate, plan: Plan) -> dict[str, float]:
    return {
        "shards": estimated.shards,
        "seconds": estimated.seconds,
        "calls": estimated.calls,
        "gb_seconds": estimated.billed_seconds * estimated.memory_mib / 1024,
        "gets": estimated.gets,
        "puts": estimated.puts,
        "usd_functions": estimated.usd_functions,
        "usd_store": estimated.usd_store,
        "gets_per_second": gets_per_second(estimated),
        "upload_puts": of_updates(
            plan.layout.size + plan.header_length, len(plan.participants)
        ).puts,
    }


def _tasks(spec: RoundSpec, plan: Plan) -> dict[str, float]:
    """Sign the tasks of the first, middle and last shard, and return their largest sizes."""
    uid = cli_uid(spec)
    keys = Keys(plan.output_key, uid)
    credentials = static("A" * 20, "s" * 40, SESSION_TOKEN)
    bucket = S3Bucket.connect(None, spec.updates.bucket, spec.store.region, credentials)
    startup = LAMBDA.capabilities.startup_seconds
    build_task = TaskBuilder(keys, bucket, bucket, TIMEOUT_SECONDS, startup)
    plan = plan.with_uploads({plan.output_key: "u" * 128})
    shards = {0, len(plan.shards) // 2, len(plan.shards) - 1}
    tasks = [build_task(plan, shard, plan.shard_parts(shard), plan.sizing) for shard in shards]
    sent = [len(pack(task)) for task in tasks]
    return {
        "sent": max(sent),
        "unpacked": max(len(task.to_json()) for task in tasks),
        "response": max(len(_response(plan, task)) for task in tasks),
        "url_seconds": TIMEOUT_SECONDS + startup + 60,
    }


def _response(plan: Plan, task: ReduceTask) -> bytes:
    """Build the response of a successful invocation."""
    parts = tuple(
        PartResult(0, part.number, part.end - part.start, "e" * 32, "f" * 64) for part in task.parts
    )
    return ReduceResult(plan.round, 1, task.shard, plan.digest, Outcome.DONE, parts).to_json()


def _work(spec: RoundSpec, plan: Plan) -> Work:
    return Work(
        plan.layout.size,
        plan.header_length,
        len(plan.participants),
        spec.function.timeout_seconds,
        readers=0,  # the page adds the clients' requests
        tasks=plan.tasks,
        method=plan.aggregation,
    )


def _spec(clients: int, shards: int) -> RoundSpec:
    return round_spec(
        Workload(layouts.small(), clients, prefix=""),
        store={"region": "us-east-1"},
        bucket="federation",
        output={"key": "models/large.safetensors"},
        memory_mib=MEMORY_MIB,
        shards=shards,
        function={"platform": "Lambda", "lambda": {"functionName": "gradsharding-reducer"}},
    )
