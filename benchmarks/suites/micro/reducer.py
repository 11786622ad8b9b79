"""Measure a reducer's CPU time per GB over HTTPS, beside a C client that only reads.

    python -m benchmarks reducer

Both read the same ranges from a temporary embedded store, in turns. The reducer also folds them and
uploads the mean. Each program's start-up is measured with one tiny source, and subtracted.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from harness import measured_store
from harness.arguments import parser_for, positive
from harness.machine import require_kernels
from harness.native import Native
from harness.reducer_runs import MIB, ReducerRunner
from reporting.pages import render
from suites.micro.recording import add_output_option, record, save

from gradsharding._coordinator.planning.sizing.memory import Sizing

if TYPE_CHECKING:
    from collections.abc import Sequence

    from harness.measured_store import MeasuredStore
    from harness.reducer_runs import Update

DEFAULT = {"sources": 20, "mib": 128, "repeats": 7}
SIZING = Sizing(part_bytes=16 * MIB, range_bytes=8 * MIB, prefetch=4)
_TINY_BYTES = 4096
_BUCKET = "reducer"


def measure(
    store: MeasuredStore, native: Native, sources: int, mib: int, repeats: int
) -> dict[str, list[float]]:
    """Return each program's CPU seconds per GB read, for every repetition."""
    store.server.create_bucket(_BUCKET)
    plain = ReducerRunner.on(store.access(_BUCKET))
    over_tls = ReducerRunner.on(store.access(_BUCKET, f"https://127.0.0.1:{store.https_port}"))
    # The sources alternate between two objects, to save disk space.
    objects = [plain.upload(f"source-{number}.npy", mib * MIB) for number in range(2)]
    updates = [objects[number % 2] for number in range(sources)]
    tiny = [plain.upload("tiny.npy", _TINY_BYTES)]
    gigabytes = sources * mib * MIB / 1e9

    def reduce(inputs: Sequence[Update]) -> float:
        return over_tls.reduce(inputs, SIZING)

    def read(inputs: Sequence[Update]) -> float:
        return native.read(over_tls.ranges(inputs, SIZING), SIZING.prefetch)

    programs = {"reducer": reduce, "client": read}
    results: dict[str, list[float]] = {name: [] for name in programs}
    for _ in range(repeats):
        for name, cpu_seconds_for in programs.items():
            seconds = cpu_seconds_for(updates) - cpu_seconds_for(tiny)
            results[name].append(seconds / gigabytes)
    return results


def main() -> None:
    """Measure both programs, and save the result."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    default = "(default: %(default)s)"
    add("--sources", type=positive, metavar="N", help=f"number of updates {default}")
    add("--mib", type=positive, help=f"size of each update's shard {default}")
    add("--repeats", type=positive, metavar="N", help=f"runs of each program {default}")
    add_output_option(parser)
    parser.set_defaults(**DEFAULT)
    options = parser.parse_args()
    workload = {name: getattr(options, name) for name in DEFAULT}
    require_kernels()
    with (
        Native() as native,
        tempfile.TemporaryDirectory(prefix="gradsharding-bench-") as folder,
        measured_store.running(Path(folder)) as store,
    ):
        results = measure(store, native, **workload)
    run = record(results, **workload)
    print(render("micro/reducer.md", micro={"reducer": [run]}))
    save("reducer", run, options.output, workload == DEFAULT)
