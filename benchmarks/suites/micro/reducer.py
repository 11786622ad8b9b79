"""Measure the throughput, CPU time and memory of one reducer against its targets.

    python -m benchmarks reducer [--quick] [--only NAME] [--json] [--directory DIR]

Everything runs against a temporary embedded SeaweedFS. Compared programs alternate, and the median of the paired
ratios is reported. Absolute values depend on the machine. The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import shutil
import statistics
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from harness import measured_store
from harness.arguments import parser_for
from harness.machine import environment
from harness.native import Native
from harness.reducer_runs import MIB, OUTPUT_HEADER, Invocation, ReducerRunner, Update, slices
from suites.micro.figures import Figure, as_json, as_results, markdown
from suites.micro.recording import add_output_option, record, save

from gradsharding.planning.sizing import memory
from gradsharding.planning.sizing.memory import Sizing
from gradsharding.planning.sizing.request import SizingRequest
from gradsharding.planning.sizing.sizes import choose

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

DEFAULT = Sizing(part_bytes=16 * MIB, range_bytes=8 * MIB, prefetch=4)
SMALL = Sizing(part_bytes=8 * MIB, range_bytes=4 * MIB, prefetch=4)
SHARD = 128 * MIB
CLIENTS = 20
"""As in the paper."""
DEEP = Sizing(part_bytes=8 * MIB, range_bytes=8 * MIB, prefetch=16)
"""One block per part, so that a part uploads while the whole next part is read."""
CAP_MIB = 128
TLS_SECONDS = "{http:.2f} s → {https:.2f} s"


class Scale(NamedTuple):
    """The size of a run. The throttled store is slow, so it gets fewer repetitions."""

    repeats: int
    throttled_repeats: int
    clients: int
    models: tuple[tuple[int, int], ...]
    """Model bytes and client counts for the memory figures."""
    disk_bytes: int


FULL = Scale(
    5, 3, CLIENTS, ((64 * MIB, 4), (512 * MIB, 4), (2048 * MIB, 4), (64 * MIB, 40)), 6 * 10**9
)
QUICK = Scale(2, 1, CLIENTS, ((64 * MIB, 4), (256 * MIB, 4), (64 * MIB, 40)), 2 * 10**9)


class Bench(NamedTuple):
    """The setup shared by all measurements."""

    work: ReducerRunner
    native: Native
    scale: Scale
    tls: ReducerRunner
    """The same bucket over HTTPS."""
    connection_rate: float
    """Bytes per second of one connection to the throttled store."""


def rate(bench: Bench) -> Iterator[Figure]:
    """Measure CPU time, and throughput relative to the C client."""
    objects = shards(bench, bench.scale.clients)
    # The C client writes nothing, so use many one-part updates to make the reducer's writes negligible.
    many = [piece for update in objects for piece in slices(update, DEFAULT.part_bytes)]
    ranges = bench.work.ranges(many, DEFAULT)
    ours: list[Invocation] = []
    whole: list[Invocation] = []
    raw: list[float] = []
    for _ in repetitions("rate", bench.scale.repeats):
        raw.append(bench.native.read(ranges, DEFAULT.prefetch))
        ours.append(bench.work.reduce(many, DEFAULT))
        whole.append(bench.work.reduce(objects, DEFAULT))
    setup = f"{len(many)} x 16 MiB, 8 MiB ranges, K=4"
    yield Figure(
        "read rate ÷ raw C client",
        statistics.median(our.rate / theirs for our, theirs in zip(ours, raw, strict=True)),
        "x",
        0.9,
        False,
        f"{setup}; {mb(our.rate for our in ours)}, folding and writing included, against {mb(raw)}; {stages(ours)}",
        "small_rate",
        {
            "updates": len(many),
            "reducer": median_mb(our.rate for our in ours),
            "reference": median_mb(raw),
        },
    )
    yield Figure(
        "CPU seconds per GB read",
        statistics.median(our.cpu_per_gb for our in ours),
        " s",
        0.55,
        True,
        f"{setup}; user and system time, interpreter start included",
        "small_cpu",
    )
    setup = f"{len(objects)} x 128 MiB: one byte is written for {len(objects)} read"
    yield Figure(
        "with more output: rate ÷ raw C client",
        statistics.median(our.rate / theirs for our, theirs in zip(whole, raw, strict=True)),
        "x",
        0.75,
        False,
        f"{setup}; {mb(our.rate for our in whole)}; {stages(whole)}",
        "large_rate",
        {"updates": len(objects), "reducer": median_mb(our.rate for our in whole)},
    )
    yield Figure(
        "with more output: CPU seconds per GB read",
        statistics.median(our.cpu_per_gb for our in whole),
        " s",
        0.55,
        True,
        setup,
        "large_cpu",
    )


def peak(bench: Bench) -> Iterator[Figure]:
    """Measure peak memory for fixed sizes and under a cap, and compare it with the prediction."""
    predictions = []
    for sizing, limit in ((DEFAULT, 115), (SMALL, 80)):
        rss = bench.work.reduce(shards(bench, 4), sizing).rss_bytes
        setup = f"{sizing.range_bytes // MIB} MiB ranges, K={sizing.prefetch}, {sizing.part_bytes // MIB} MiB parts"
        yield Figure(
            f"peak memory at {setup}", rss / 1e6, " MB", limit, True, "4 x 128 MiB F32, ru_maxrss"
        )
        predictions.append(prediction(setup, sizing, "F32", 4, rss))
    for dtype in ("F32", "BF16"):
        update = bench.work.upload(f"capped-{dtype}", SHARD, dtype)
        sizing = choose(
            SizingRequest(
                memory_mib=CAP_MIB,
                size=SHARD,
                header_bytes=len(OUTPUT_HEADER),
                shards=1,
                sources=4,
                timeout_seconds=300,
            )
        )
        results = bench.work.reduce_capped([update] * 4, sizing, CAP_MIB, runs=3)
        peaks = [result.peak_rss_bytes for result in results]
        setup = f"{sizing.part_bytes / MIB:.1f} MiB parts, {sizing.range_bytes / MIB:.1f} MiB ranges, K={sizing.prefetch}"
        yield Figure(
            f"runs that succeed under a {CAP_MIB} MiB cap, {dtype}",
            len(results),
            " of 3",
            3,
            False,
            f"4 x 128 MiB; planned for the cap: {setup}; "
            + ", ".join(f"{rss / MIB:.1f} MiB" for rss in peaks)
            + f"; enforced by {results[0].runtime.memory_cap if results else 'the kernel'}",
        )
        if peaks:
            predictions.append(
                prediction(f"{CAP_MIB} MiB cap, {dtype}", sizing, dtype, 4, max(peaks))
            )
    yield from predictions


def growth(bench: Bench) -> Iterator[Figure]:
    """Check that memory grows with neither the model nor the number of clients."""
    seen: dict[str, int] = {}
    predictions = []
    for size, clients in bench.scale.models:
        update = bench.work.upload(f"model-{size}", size)
        name = f"{clients} x {size // MIB} MiB"
        seen[name] = bench.work.reduce([update] * clients, DEFAULT).rss_bytes
        predictions.append(prediction(name, DEFAULT, "F32", clients, seen[name]))
    yield Figure(
        "peak memory, largest - smallest over models and clients",
        (max(seen.values()) - min(seen.values())) / 1e6,
        " MB",
        5,
        True,
        ", ".join(f"{name}: {rss / 1e6:.1f} MB" for name, rss in seen.items()),
    )
    yield from predictions


def prediction(name: str, sizing: Sizing, dtype: str, clients: int, rss: int) -> Figure:
    """Return the error of the planner's predicted peak."""
    width = {"F32": 4, "BF16": 2}[dtype]
    expected = memory.Footprint(header_bytes=len(OUTPUT_HEADER), sources=clients).predict_peak(
        sizing, width=width
    )
    return Figure(
        f"planner's prediction, {name}",
        abs(expected - rss) / rss * 100,
        " %",
        10,
        True,
        f"predicted {expected / 1e6:.1f} MB, measured {rss / 1e6:.1f} MB",
    )


def paper(bench: Bench) -> Iterator[Figure]:
    """Compare with the paper's baseline on an unthrottled store."""
    updates = shards(bench, bench.scale.clients)
    ours: list[Invocation] = []
    theirs: list[Invocation] = []
    for _ in repetitions("paper", bench.scale.repeats):
        theirs.append(bench.work.paper(updates))
        ours.append(bench.work.reduce(updates, DEFAULT))
    pairs = list(zip(ours, theirs, strict=True))
    setup = f"{bench.scale.clients} x 128 MiB shards"
    yield Figure(
        "rate ÷ the paper's baseline",
        statistics.median(our.rate / their.rate for our, their in pairs),
        "x",
        2,
        False,
        f"{setup}, K=4; {mb(our.rate for our in ours)} against {mb(their.rate for their in theirs)}",
        "paper_rate",
        {
            "updates": len(updates),
            "reducer": median_mb(our.rate for our in ours),
            "reference": median_mb(their.rate for their in theirs),
        },
    )
    yield Figure(
        "memory ÷ the paper's baseline",
        statistics.median(our.rss_bytes / their.rss_bytes for our, their in pairs),
        "x",
        0.25,
        True,
        f"{setup}; {ours[0].rss_bytes / 1e6:.0f} MB against {theirs[0].rss_bytes / 1e6:.0f} MB",
        "paper_memory",
        {"reducer": ours[0].rss_bytes / 1e6, "reference": theirs[0].rss_bytes / 1e6},
    )


def throttled(bench: Bench) -> Iterator[Figure]:
    """Compare with the paper's baseline under a per-connection rate limit, as cloud stores have."""
    updates = shards(bench, bench.scale.clients)
    location = urlsplit(bench.work.store["endpoint"])
    depths = {4: 4.0, 16: 12.0}
    ours: dict[int, list[Invocation]] = {depth: [] for depth in depths}
    raw: dict[int, list[float]] = {depth: [] for depth in depths}
    theirs: list[Invocation] = []
    with bench.native.throttled(
        location.hostname or "", location.port or 80, bench.connection_rate
    ) as endpoint:
        work = bench.work.through(endpoint)
        for _ in repetitions("throttled", bench.scale.throttled_repeats):
            theirs.append(work.paper(updates))
            for depth in depths:
                sizing = replace(DEEP, prefetch=depth)
                raw[depth].append(bench.native.read(work.ranges(updates, sizing), depth))
                ours[depth].append(work.reduce(updates, sizing))
    for depth, target in depths.items():
        yield Figure(
            f"rate ÷ the paper's baseline, {bench.connection_rate / 1e6:.0f} MB/s per connection, K={depth}",
            statistics.median(
                our.rate / their.rate for our, their in zip(ours[depth], theirs, strict=True)
            ),
            "x",
            target,
            False,
            f"{bench.scale.clients} x 128 MiB shards, parts and ranges of 8 MiB; {mb(our.rate for our in ours[depth])} against "
            f"{mb(their.rate for their in theirs)}; raw C client {mb(raw[depth])}; {stages(ours[depth])}",
        )


def tls(bench: Bench) -> Iterator[Figure]:
    """Compare the CPU time of HTTPS and HTTP, for the reducer and the C client."""
    updates = shards(bench, min(bench.scale.clients, 8))
    ratios: list[float] = []
    raw: list[float] = []
    ours: list[tuple[float, float]] = []
    clients: list[tuple[float, float]] = []
    for _ in repetitions("tls", bench.scale.repeats):
        plain = bench.work.reduce(updates, DEFAULT)
        over_tls = bench.tls.reduce(updates, DEFAULT)
        ours.append((plain.cpu_per_gb, over_tls.cpu_per_gb))
        ratios.append(over_tls.cpu_per_gb / plain.cpu_per_gb)
        if bench.native.has_tls:
            read = bench.native.cpu_per_gb
            pair = (
                read(bench.work.ranges(updates, DEFAULT), DEFAULT.prefetch),
                read(bench.tls.ranges(updates, DEFAULT), DEFAULT.prefetch, tls=True),
            )
            clients.append(pair)
            raw.append(pair[1] / pair[0])
    setup = f"{len(updates)} x 128 MiB, 8 MiB ranges, K=4"
    yield Figure(
        "CPU seconds per GB, https ÷ http",
        statistics.median(ratios),
        "x",
        None,
        True,
        f"{setup}; {TLS_SECONDS.format(**medians(ours))}, from {min(ratios):.2f} to {max(ratios):.2f}",
        "tls",
        {"updates": len(updates), **medians(ours)},
    )
    if raw:
        over_raw = [our[1] / their[1] for our, their in zip(ours, clients, strict=True)]
        yield Figure(
            "CPU seconds per GB over https ÷ raw C client",
            statistics.median(over_raw),
            "x",
            1.6,
            True,
            f"{setup}; interpreter start, folding and writing included; from {min(over_raw):.2f} to {max(over_raw):.2f}",
            "tls_cpu",
        )
        yield Figure(
            "CPU seconds per GB, https ÷ http, raw C client",
            statistics.median(raw),
            "x",
            None,
            True,
            f"the same ranges, discarded; {TLS_SECONDS.format(**medians(clients))}",
            "tls_reference",
            medians(clients),
        )


def medians(pairs: list[tuple[float, float]]) -> dict[str, float]:
    """Return the median CPU seconds per GB for HTTP and HTTPS."""
    plain, over_tls = (statistics.median(column) for column in zip(*pairs, strict=True))
    return {"http": plain, "https": over_tls}


FIGURES: dict[str, Callable[[Bench], Iterator[Figure]]] = {
    "rate": rate,
    "tls": tls,
    "memory": peak,
    "growth": growth,
    "paper": paper,
    "throttled": throttled,
}


def shards(bench: Bench, clients: int) -> list[Update]:
    """Return ``clients`` sources of 128 MiB. They alternate between two objects to save disk space."""
    objects = [bench.work.upload(f"shard-{i}.npy", SHARD) for i in range(2)]
    return [objects[i % 2] for i in range(clients)]


def repetitions(name: str, repeats: int) -> Iterator[int]:
    """Yield the repetition numbers and log the progress."""
    for turn in range(repeats):
        print(f"{name}: {turn + 1} of {repeats}", file=sys.stderr)
        yield turn


def median_mb(rates: Iterable[float]) -> float:
    """Return the median in MB/s of rates given in bytes per second."""
    return statistics.median(rates) / 1e6


def mb(rates: Iterable[float]) -> str:
    """Format the median of rates given in bytes per second."""
    return f"{median_mb(rates):.0f} MB/s"


def stages(invocations: list[Invocation]) -> str:
    """Format the share of each stage in the last invocation."""
    last = invocations[-1]
    return ", ".join(
        f"{name} {seconds / last.seconds:.0%}" for name, seconds in last.stages.items()
    )


def measure(
    native: Native, scale: Scale, rate: float, names: Iterable[str], directory: Path
) -> list[Figure]:
    """Take the named measurements, each in its own bucket so that its disk space can be freed."""
    figures: list[Figure] = []
    with measured_store.running(directory) as store:
        https = f"https://127.0.0.1:{store.https_port}"
        for name in names:
            bucket = f"bench-{name}"
            store.server.create_bucket(bucket)
            work, over_tls = (
                ReducerRunner.on(store.access(bucket, endpoint)) for endpoint in (None, https)
            )
            figures += FIGURES[name](Bench(work, native, scale, over_tls, rate))
            store.server.remove_bucket(bucket)
    return figures


def main() -> int:
    """Print the figures. Returns 1 if one misses its target."""
    parser = parser_for(__doc__)
    parser.add_argument(
        "--quick", action="store_true", help="use fewer repetitions and smaller models"
    )
    parser.add_argument(
        "--only",
        action="append",
        choices=FIGURES,
        metavar="NAME",
        help=f"one of {', '.join(FIGURES)}; repeatable",
    )
    parser.add_argument(
        "--json", action="store_true", help="print one JSON object instead of Markdown"
    )
    parser.add_argument(
        "--connection",
        type=float,
        default=60,
        metavar="MB/S",
        help="per-connection rate of the throttled store (default: 60)",
    )
    parser.add_argument(
        "--directory",
        type=Path,
        help="data directory of the store (default: a temporary one)",
    )
    add_output_option(parser)
    options = parser.parse_args()
    scale = QUICK if options.quick else FULL
    location = environment()
    with (
        Native() as native,
        tempfile.TemporaryDirectory(prefix="gradsharding-bench-", dir=options.directory) as folder,
    ):
        free = shutil.disk_usage(folder).free
        if free < scale.disk_bytes:
            parser.error(
                f"{folder} has {free / 1e9:.1f} GB free, the benchmark needs {scale.disk_bytes / 1e9:.0f} GB:"
                " choose another directory with --directory, or use --quick"
            )
        figures = measure(
            native, scale, options.connection * 1e6, options.only or FIGURES, Path(folder)
        )
    print((as_json if options.json else markdown)(location, figures))
    run = record(as_results(figures), quick=options.quick, parts=list(options.only or FIGURES))
    save("reducer", run, options.output)
    return int(any(figure.passed is False for figure in figures))
