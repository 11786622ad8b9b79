"""Measure each method's fold throughput relative to FedAvg.

    python benchmarks/methods.py --sources 20

Only the fold is timed, on blocks of the size that a 256 MiB function uses. Each method alternates with FedAvg in one
process, and the median of the paired ratios is reported.
"""

from __future__ import annotations

import statistics
import time
from typing import TYPE_CHECKING, cast

import numpy as np
from harness.arguments import parser_for, positive

from gradsharding.planning.sizes import choose
from gradsharding_reducer.elements import of
from gradsharding_reducer.findings import Findings
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import AggregationMethod, FoldMemory, Segment
from gradsharding_reducer.methods.clipping import Clipped
from gradsharding_reducer.methods.measurements import MEASUREMENTS, Measurement
from gradsharding_reducer.task import Noise
from suites.micro.recording import add_output_option, record, save

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding_reducer.methods.base import MeasuringFromBase, ServerFold

MEMORY_MIB = 256
MODEL = 512 << 20
DTYPES = ("F32", "F64", "BF16", "F16")
UNSIGNED = ("U32", "U64")
"""For methods that do not accept floats."""
TARGETS = {
    "FedMedian": 0.4,
    **dict.fromkeys(("FedAvgM", "FedAdagrad", "FedAdam", "FedYogi"), 1 / 1.15),
    **dict.fromkeys(("Norms", "NormsFromBase"), 0.9),
}
"""The minimum throughput relative to FedAvg, for 20 updates of F32."""
BYZANTINE = 4
"""Bulyan's setting, because its default skips a step. Reduced if there are too few updates."""
CLIPPED, NOISY = "FedAvg, clipped", "FedAvg, clipped, with noise"
SAME_FOLD_AS_FEDAVG = ("FedAvg", "Krum", "MultiKrum")
"""Krum and MultiKrum average the selected updates. The ``Distances`` row covers their selection."""


def contenders(sources: int) -> dict[str, AggregationMethod]:
    """Return the methods, clipped variants and measuring passes to compare with FedAvg."""
    methods = {name: one for name, one in METHODS.items() if name not in SAME_FOLD_AS_FEDAVG}
    clipped = Clipped(METHODS["FedAvg"], [0.5] * sources, from_base=True)
    noise = Noise("00" * 32, 1.0)
    noisy = Clipped(METHODS["FedAvg"], [0.5] * sources, from_base=True, noise=noise)
    return {**methods, CLIPPED: clipped, NOISY: noisy, **MEASUREMENTS}


def block_bytes(method: AggregationMethod, sources: int) -> int:
    """Return the planner's block size, rounded down to whole elements."""
    sizing = choose(
        MEMORY_MIB,
        size=MODEL,
        shards=8,
        timeout_seconds=300,
        header_bytes=10_000,
        sources=sources,
        method=method,
    )
    return min(sizing.range_bytes, sizing.part_bytes) // 8 * 8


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
    memory = FoldMemory(
        np.zeros(count * needs.accumulator, np.uint8), np.zeros(needs.scratch, np.uint8)
    )
    out = np.zeros(len(arrays[0]), np.uint8)
    most = (len(arrays) - 1) // 2
    own = {"byzantine": min(BYZANTINE, most)} if method.name == "Bulyan" else {}
    parameters = method.completed(own)
    folding = method.fold([1] * len(arrays), parameters, memory, Findings())
    state = [np.ones(4 * count, np.uint8) for _ in method.vectors]
    results = [np.zeros(4 * count, np.uint8) for _ in method.vectors]
    started = 0.0
    for _ in range(2):  # Time the second block: the first one pays for page faults.
        started = time.process_time()
        folding.begin(0, (Segment(dtype, 0, 0, count),))
        measures = isinstance(method, Measurement)
        if measures and method.needs_base:
            cast("MeasuringFromBase", folding).start_from(arrays[0])
        for source, data in enumerate(arrays):
            folding.add(source, data)
        if method.needs_base and not measures:
            cast("ServerFold", folding).before(False, arrays[0], state, results)
        folding.finish(out)
    return sum(map(len, arrays)) / (time.process_time() - started)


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
    mean = METHODS["FedAvg"]
    results: dict[str, dict[str, dict[str, float]]] = {}
    print(
        f"| method | dtype ({options.sources} updates) | throughput ÷ FedAvg | range | MB/s | target | |"
    )
    print("|---|---|---|---|---|---|---|")
    for name in options.only or found:
        method = found[name]
        for dtype in filter(method.takes, (*DTYPES, *(UNSIGNED if method.dtypes else ()))):
            mean_inputs = updates(dtype, options.sources, block_bytes(mean, options.sources))
            inputs = updates(dtype, options.sources, block_bytes(method, options.sources))
            pairs = [
                (rate(method, dtype, inputs), rate(mean, dtype, mean_inputs))
                for _ in range(options.repeats)
            ]
            ratios = sorted(measured / reference for measured, reference in pairs)
            ratio, speed = (
                statistics.median(ratios),
                statistics.median(measured for measured, _ in pairs),
            )
            results.setdefault(name, {})[dtype] = {"ratio": ratio, "mb_per_second": speed / 1e6}
            target = TARGETS.get(name) if (dtype, options.sources) == ("F32", 20) else None
            verdict = "" if target is None else "PASS" if ratio >= target else "FAIL"
            print(
                f"| `{name}` | {dtype} | {ratio:.2f} | {ratios[0]:.2f} … {ratios[-1]:.2f} | {speed / 1e6:.0f} | "
                f"{'' if target is None else f'≥ {target:.2g}'} | {verdict} |"
            )
    run = record(results, sources=options.sources, repeats=options.repeats, only=options.only)
    save("methods", run, options.output)
