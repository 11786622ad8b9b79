"""How fast each method folds beside the mean: bytes of updates per second, in one process and turn
by turn, so that a noisy neighbour hits all alike; the median of the ratios counts.

Nothing is read from a store: what is timed is the fold alone, which a function overlaps with its
reading. The blocks are as long as a function of 256 MiB makes them.

    python benchmarks/methods.py --sources 20
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import TYPE_CHECKING, cast

import numpy as np
from arguments import positive

from gradsharding.planning.sizes import choose
from gradsharding_reducer.elements import of
from gradsharding_reducer.findings import Findings
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import AggregationMethod, FoldMemory, Segment
from gradsharding_reducer.methods.clipping import Clipped
from gradsharding_reducer.methods.measurements import MEASUREMENTS, Measurement
from gradsharding_reducer.task import Noise

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding_reducer.methods.base import MeasuringFromBase, ServerFold

MEMORY_MIB = 256
MODEL = 512 << 20
DTYPES = ("F32", "F64", "BF16", "F16")
UNSIGNED = ("U32", "U64")
"""Of a method that takes no floats."""
TARGETS = {
    "FedMedian": 0.4,
    **dict.fromkeys(("FedAvgM", "FedAdagrad", "FedAdam", "FedYogi"), 1 / 1.15),
    **dict.fromkeys(("Norms", "NormsFromBase"), 0.9),
}
"""Of the mean's rate with F32 and 20 updates."""
BYZANTINE = 4
"""Of Bulyan, whose default would leave a step out; fewer where there are too few updates."""
CLIPPED, NOISY = "FedAvg, clipped", "FedAvg, clipped, with noise"
FOLD_AS_THE_MEAN = ("FedAvg", "Krum", "MultiKrum")
"""The two that choose fold what they have chosen as the mean does; their choice is `Distances`."""


def contenders(sources: int) -> dict[str, AggregationMethod]:
    """What stands beside the mean: methods, clipping of every update, and passes that measure."""
    methods = {name: one for name, one in METHODS.items() if name not in FOLD_AS_THE_MEAN}
    clipped = Clipped(METHODS["FedAvg"], [0.5] * sources, from_base=True)
    noise = Noise("00" * 32, 1.0)
    noisy = Clipped(METHODS["FedAvg"], [0.5] * sources, from_base=True, noise=noise)
    return {**methods, CLIPPED: clipped, NOISY: noisy, **MEASUREMENTS}


def block_bytes(method: AggregationMethod, sources: int) -> int:
    """Of one fold, as the planner cuts it; whole elements."""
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
    """Normal values as the bytes of ``dtype``, or any bits of an unsigned one below 2^53."""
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
    """Bytes of updates per second through one fold."""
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
    begun = 0.0
    for _ in range(2):  # block after block works in the same memory: its first touch is no fold's
        begun = time.process_time()
        folding.begin(0, (Segment(dtype, 0, 0, count),))
        measures = isinstance(method, Measurement)
        if measures and method.needs_base:
            cast("MeasuringFromBase", folding).start_from(arrays[0])
        for source, data in enumerate(arrays):
            folding.add(source, data)
        if method.needs_base and not measures:
            cast("ServerFold", folding).before(False, arrays[0], state, results)
        folding.finish(out)
    return sum(map(len, arrays)) / (time.process_time() - begun)


def main() -> None:
    """Print the table of ``docs/performance.md``."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--sources", type=positive, default=20, help="updates (20)")
    parser.add_argument("--repeats", type=positive, default=7, help="turns (7)")
    parser.add_argument("--only", action="append", metavar="NAME", help="may be repeated")
    options = parser.parse_args()
    found = contenders(options.sources)
    if unknown := set(options.only or ()) - set(found):
        parser.error(f"there is no {', '.join(sorted(unknown))}: it is one of {', '.join(found)}")
    mean = METHODS["FedAvg"]
    print(
        f"| method | of {options.sources} updates | rate ÷ the mean's | from … to | MB/s | target | |"
    )
    print("|---|---|---|---|---|---|---|")
    for name in options.only or found:
        method = found[name]
        for dtype in filter(method.takes, (*DTYPES, *(UNSIGNED if method.dtypes else ()))):
            theirs = updates(dtype, options.sources, block_bytes(mean, options.sources))
            ours = updates(dtype, options.sources, block_bytes(method, options.sources))
            pairs = [
                (rate(method, dtype, ours), rate(mean, dtype, theirs))
                for _ in range(options.repeats)
            ]
            ratios = sorted(our / their for our, their in pairs)
            ratio, speed = statistics.median(ratios), statistics.median(our for our, _ in pairs)
            wanted = TARGETS.get(name) if (dtype, options.sources) == ("F32", 20) else None
            verdict = "" if wanted is None else "PASS" if ratio >= wanted else "FAIL"
            print(
                f"| `{name}` | {dtype} | {ratio:.2f} | {ratios[0]:.2f} … {ratios[-1]:.2f} | {speed / 1e6:.0f} | "
                f"{'' if wanted is None else f'≥ {wanted:.2g}'} | {verdict} |"
            )


if __name__ == "__main__":
    main()
