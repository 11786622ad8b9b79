"""Compare the reducers' CPU time and memory for a user's function with those of the built-in median.

    python -m benchmarks custom_methods    # 10 updates of 300 MB; 7 GB of disk

Each method runs whole rounds on one local reducer under a cap of 256 MiB. The methods alternate, and the
medians of the paired ratios are reported.
"""

from __future__ import annotations

import asyncio
import resource
import statistics
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness import layouts, measured_store
from harness.arguments import parser_for, positive
from harness.specs import round_spec
from harness.updates import Workload, put, safetensors_header
from suites.micro.recording import add_output_option, record, save

from gradsharding.custom_methods.method_file import declare
from gradsharding.platforms.local.platform import LocalPlatform
from gradsharding.sdk.rounds import run_on_platform

if TYPE_CHECKING:
    from gradsharding.store.embedded import EmbeddedStore
    from gradsharding.store.s3.s3_bucket import S3Bucket

EXAMPLES = Path(__file__).parents[3] / "examples" / "custom_methods"
MEDIAN = "FedMedian"
CONTENDERS = (MEDIAN, "sign_election", "geometric_median")
BASE = "base.safetensors"
CAP_MIB = 256
DEFAULTS = {"clients": 10, "mib": 288, "repeats": 3}


def children_seconds() -> float:
    """Return the CPU time of the ended subprocesses, which excludes the running store."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(server: EmbeddedStore, bucket: S3Bucket, work: Workload, name: str) -> dict[str, float]:
    """Run one round, and delete its output."""
    platform = LocalPlatform()
    aggregation: dict[str, Any] = {"method": MEDIAN, "weighting": "Uniform"}
    if name != MEDIAN:
        platform.method_file, function = declare(EXAMPLES / f"{name}.py", {})
        aggregation = {"method": "Custom", "custom": function.to_document(), "base": {"key": BASE}}
    spec = round_spec(
        work,
        store={"endpoint": server.endpoint, "region": server.region},
        bucket=bucket.name,
        output={"key": "output/model.safetensors"},
        memory_mib=CAP_MIB,
        shards=2,
        aggregation=aggregation,
        function={"maxConcurrency": 1},
    )
    before = children_seconds()
    finished = asyncio.run(run_on_platform(spec, bucket, bucket, platform, False, lambda *_: None))
    if not finished.succeeded:
        raise SystemExit(f"{name}: {finished.reason}: {finished.message}")
    bucket.delete([info.key for info in bucket.list("output/")])
    attempts = finished.document["attempts"]
    return {
        "cpu_seconds": children_seconds() - before,
        "fold_seconds": sum(attempt["seconds"]["fold"] for attempt in attempts),
        "peak_mib": finished.document["max_reducer_rss_bytes"] / 2**20,
    }


def summarize(runs: list[dict[str, dict[str, float]]], name: str) -> dict[str, float]:
    """Combine one method's repetitions."""

    def ratio(figure: str) -> float:
        return statistics.median(run[name][figure] / run[MEDIAN][figure] for run in runs)

    return {
        "cpu_seconds": statistics.median(run[name]["cpu_seconds"] for run in runs),
        "cpu_ratio": ratio("cpu_seconds"),
        "fold_ratio": ratio("fold_seconds"),
        "peak_mib": max(run[name]["peak_mib"] for run in runs),
    }


def main() -> None:
    """Print and store the figures of each method."""
    parser = parser_for(__doc__)
    parser.add_argument("--clients", type=positive, help="number of updates (default: %(default)s)")
    parser.add_argument("--mib", type=positive, help="model size in MiB (default: %(default)s)")
    parser.add_argument("--repeats", type=positive, help="repetitions (default: %(default)s)")
    parser.set_defaults(**DEFAULTS)
    add_output_option(parser)
    options = parser.parse_args()
    work = Workload(layouts.uniform(options.mib), options.clients)
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-") as folder,
        measured_store.running(Path(folder)) as store,
    ):
        bucket = store.server.create_bucket("bench")
        work.upload_updates(bucket)
        put(bucket, BASE, safetensors_header(work.layout, 1), work.parts(0))
        runs = [
            {name: measure(store.server, bucket, work, name) for name in CONTENDERS}
            for _ in range(options.repeats)
        ]
    results = {name: summarize(runs, name) for name in CONTENDERS}
    for name, figures in results.items():
        print(name, *(f"{key} {value:.2f}" for key, value in figures.items()), sep="  ")
    workload = {name: getattr(options, name) for name in DEFAULTS}
    save("custom_methods", record(results, **workload), options.output, workload == DEFAULTS)
