"""Measure each method's fold throughput with the native kernels and with numpy.

    python -m benchmarks methods --sources 20

Only the fold is timed, in CPU time, on blocks that fit a 256 MiB function. All methods and both paths
alternate in one process, and the medians of the paired ratios are reported.
"""

from __future__ import annotations

import os
import statistics
import time
from typing import TYPE_CHECKING, cast
from unittest import mock

import numpy as np
from harness.arguments import parser_for, positive
from suites.micro.recording import add_output_option, record, save

from gradsharding._coordinator.planning.sizing.request import SizingRequest
from gradsharding._coordinator.planning.sizing.sizes import choose
from gradsharding_reducer import kernels
from gradsharding_reducer.elements import of
from gradsharding_reducer.findings import Findings
from gradsharding_reducer.methods import METHODS, built_in
from gradsharding_reducer.methods.base import AggregationMethod, FoldMemory, Segment, Shape, add_all
from gradsharding_reducer.methods.measurements import MEASUREMENTS, Measurement
from gradsharding_reducer.methods.work import work_of
from gradsharding_reducer.task import Noise

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.methods.base import MeasuringFromBase, ServerFold

MEMORY_MIB = 256
MODEL = 512 << 20
MAX_GATHERED_BLOCK = 2 << 20
"""Gathering folds are slow with numpy, and work tile by tile whatever the block size."""
GROUP = 4
"""Updates per pass of a streaming fold. A reducer passes from 2 to 8, depending on how many have arrived."""
DTYPES = ("F32", "F64", "BF16", "F16")
UNSIGNED = ("U32", "U64")
"""For methods that do not accept floats."""
TARGETS = {
    "FedMedian": 0.4,
    **dict.fromkeys(("FedAvgM", "FedAdagrad", "FedAdam", "FedYogi"), 1 / 1.15),
    **dict.fromkeys(("Norms", "NormsFromBase"), 0.9),
}
"""The minimum throughput of a numpy fold relative to FedAvg's, for 20 updates of F32."""
SPEEDUPS = {
    ("FedAvg", "F32"): 4,
    ("FedAvg", "BF16"): 4,
    ("FedAvg", "F16"): 6,
    ("Distances", "F32"): 8,
}
"""The minimum throughput with the native kernels relative to numpy, for 20 updates."""
BYZANTINE = 4
"""Bulyan's setting, because its default skips a step. Reduced if there are too few updates."""
CLIPPED, NOISY = "FedAvg, clipped", "FedAvg, clipped, with noise"
SAME_FOLD_AS_FEDAVG = ("Krum", "MultiKrum")
"""Krum and MultiKrum average the selected updates. The ``Distances`` row covers their selection."""


def contenders(sources: int) -> dict[str, AggregationMethod]:
    """Return the methods, clipped variants and measuring passes."""
    methods = {name: one for name, one in built_in().items() if name not in SAME_FOLD_AS_FEDAVG}
    clipped = work_of(METHODS["FedAvg"], factors=[0.5] * sources, has_base=True)
    noise = Noise("00" * 32, 1.0)
    noisy = work_of(METHODS["FedAvg"], factors=[0.5] * sources, has_base=True, noise=noise)
    return {**methods, CLIPPED: clipped, NOISY: noisy, **MEASUREMENTS}


def block_bytes(method: AggregationMethod, sources: int) -> int:
    """Return the planner's block size, rounded down to whole elements."""
    sizing = choose(
        SizingRequest(
            memory_mib=MEMORY_MIB,
            size=MODEL,
            shards=8,
            timeout_seconds=300,
            header_bytes=10_000,
            sources=sources,
            method=method,
        )
    )
    size = min(sizing.range_bytes, sizing.part_bytes) // 8 * 8
    return min(size, MAX_GATHERED_BLOCK) if method.shape is Shape.GATHER else size


def updates(dtype: str, sources: int, size: int) -> list[np.ndarray]:
    """Generate updates as raw bytes: normally distributed floats, or unsigned integers below 2^53."""
    random, found = np.random.default_rng(0), []
    for _ in range(sources):
        if dtype in UNSIGNED:
            most, kind = min(1 << 8 * of(dtype).width, 1 << 53), of(dtype).numpy
            found.append(random.integers(0, most, size // of(dtype).width, kind).view(np.uint8))
            continue
        values = random.standard_normal(size // of(dtype).width, dtype=np.float32)
        if dtype == "BF16":
            halves = (values.view(np.uint32) >> 16).astype(np.uint16)
            found.append(halves.view(np.uint8))
        else:
            found.append(values.astype(of(dtype).numpy).view(np.uint8))
    return found


def rate(method: AggregationMethod, dtype: str, arrays: Sequence[np.ndarray]) -> float:
    """Return the update bytes that one fold processes per CPU second."""
    count, needs = len(arrays[0]) // of(dtype).width, method.memory(len(arrays))
    # np.ones touches every page, so that the fold does not pay for page faults.
    memory = FoldMemory(
        np.ones(count * needs.accumulator, np.uint8), np.ones(needs.scratch, np.uint8)
    )
    out = np.ones(len(arrays[0]), np.uint8)
    most = (len(arrays) - 1) // 2
    own = {"byzantine": min(BYZANTINE, most)} if method.name == "Bulyan" else {}
    parameters = method.completed(own)
    folding = method.fold([1] * len(arrays), parameters, memory, Findings())
    state = [np.ones(4 * count, np.uint8) for _ in method.vectors]
    results = [np.ones(4 * count, np.uint8) for _ in method.vectors]
    measures = isinstance(method, Measurement)
    started = time.process_time()
    folding.begin(0, (Segment(dtype, 0, 0, count),))
    if measures and method.needs_base:
        cast("MeasuringFromBase", folding).start_from(arrays[0])
    for first in range(0, len(arrays), GROUP):
        add_all(folding, first, arrays[first : first + GROUP])
    if method.needs_base and not measures:
        cast("ServerFold", folding).before(False, arrays[0], state, results)
    folding.finish(out)
    return sum(map(len, arrays)) / (time.process_time() - started)


def both_rates(
    method: AggregationMethod, dtype: str, arrays: Sequence[np.ndarray]
) -> tuple[float, float]:
    """Return the rates with the native kernels and with numpy."""
    native = rate(method, dtype, arrays)
    with mock.patch.dict(os.environ, {kernels.VARIABLE: kernels.NUMPY}):
        return native, rate(method, dtype, arrays)


def measure(
    methods: Mapping[str, AggregationMethod], dtype: str, sources: int, repeats: int
) -> dict[str, dict[str, float]]:
    """Return the figures of each method for one dtype. FedAvg is always timed, as the reference."""
    timed = {"FedAvg": METHODS["FedAvg"], **methods}
    sizes = {name: block_bytes(method, sources) for name, method in timed.items()}
    arrays = updates(dtype, sources, max(sizes.values()))
    runs = [
        {
            name: both_rates(method, dtype, [data[: sizes[name]] for data in arrays])
            for name, method in timed.items()
        }
        for _ in range(repeats)
    ]
    median = statistics.median
    return {
        name: {
            "mb_per_second": median(run[name][0] for run in runs) / 1e6,
            "numpy_mb_per_second": median(run[name][1] for run in runs) / 1e6,
            "speedup": median(run[name][0] / run[name][1] for run in runs),
            "ratio": median(run[name][0] / run["FedAvg"][0] for run in runs),
            "numpy_ratio": median(run[name][1] / run["FedAvg"][1] for run in runs),
            "updates_per_pass": GROUP,
        }
        for name in methods
    }


def row(name: str, dtype: str, figures: Mapping[str, float], has_targets: bool) -> str:
    """Format a method's figures, with a verdict for each that has a target."""

    def judged(key: str, target: float | None) -> str:
        value = figures[key]
        if target is None or not has_targets:
            return f"{value:.2f}"
        return f"{value:.2f} (≥ {target:.2g}: {'PASS' if value >= target else 'FAIL'})"

    speedup = judged("speedup", SPEEDUPS.get((name, dtype)))
    numpy_ratio = judged("numpy_ratio", TARGETS.get(name) if dtype == "F32" else None)
    return (
        f"| `{name}` | {dtype} | {figures['mb_per_second']:.0f} | {figures['numpy_mb_per_second']:.0f} "
        f"| {speedup} | {figures['ratio']:.2f} | {numpy_ratio} |"
    )


def main() -> None:
    """Print one row per method and dtype."""
    parser = parser_for(__doc__)
    parser.add_argument(
        "--sources", type=positive, default=20, help="number of updates (default: 20)"
    )
    parser.add_argument("--repeats", type=positive, default=7, help="repetitions (default: 7)")
    parser.add_argument("--only", action="append", metavar="NAME", help="method to run; repeatable")
    add_output_option(parser)
    options = parser.parse_args()
    found = contenders(options.sources)
    if unknown := set(options.only or ()) - set(found):
        parser.error(f"unknown method {', '.join(sorted(unknown))}; choose from {', '.join(found)}")
    if kernels.library() is None:
        parser.error(
            f"the native kernels are not in use; run reducer_image/kernels/build.py and unset {kernels.VARIABLE}"
        )
    results: dict[str, dict[str, dict[str, float]]] = {name: {} for name in options.only or found}
    print(
        f"| method | dtype ({options.sources} updates) | native, MB/s | numpy, MB/s | native ÷ numpy "
        "| native ÷ FedAvg's | numpy ÷ FedAvg's |\n|---|---|---|---|---|---|---|"
    )
    for dtype in (*DTYPES, *UNSIGNED):
        methods = {
            name: found[name]
            for name in results
            if found[name].takes(dtype) and (dtype in DTYPES or found[name].dtypes)
        }
        if methods:
            for name, figures in measure(methods, dtype, options.sources, options.repeats).items():
                results[name][dtype] = figures
                print(row(name, dtype, figures, options.sources == 20), flush=True)
    run = record(results, sources=options.sources, repeats=options.repeats, only=options.only)
    save("methods", run, options.output)
