"""What a client has to do for the result of a round: read one object of ours, or join the paper's M.

    python benchmarks/join.py                        # ResNet-18 and VGG-16, less than a minute
    python benchmarks/join.py --shards 16 --turns 9

One client, which no limit slows down, reads the model into one array: turn by turn as one object, as M objects
one after another, and as M at once. Prints the table of ``docs/performance.md``.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import layouts
import measured_store
from arguments import positive
from benchmarks_tables import spread
from experiments import SHARDS
from report import surroundings
from side_by_side import BUCKET
from updates import Workload, read_flat

if TYPE_CHECKING:
    from collections.abc import Sequence

_LIFETIME = timedelta(hours=1)


class Joined(NamedTuple):
    """How long a client took for the whole, and for what came after reading, in seconds."""

    seconds: float
    joining: float


def join(urls: Sequence[str], at_once: int) -> Joined:
    """Read objects, so many at a time, and make one array of them."""
    begun = time.perf_counter()
    with ThreadPoolExecutor(at_once) as readers:
        bodies = list(readers.map(_read, urls))
    there = time.perf_counter()
    read_flat(bodies)
    over = time.perf_counter()
    return Joined(over - begun, over - there)


def _read(url: str) -> bytes:
    with urllib.request.urlopen(url) as answer:
        return bytes(answer.read())


def row(layout: str, what: str, found: Sequence[Joined], alone: Sequence[Joined]) -> str:
    """Of the table; ``alone`` is the one object, turn by turn."""
    joining = statistics.median(one.joining for one in found)
    ratio = statistics.median(a.seconds / b.seconds for a, b in zip(found, alone, strict=True))
    seconds = spread((one.seconds for one in found), ".2f")
    return f"| {layout} | {what} | {seconds} | {joining:.2f} | {ratio:.2f} |"


def main() -> int:
    """Print a row for each way, by model."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--shards", type=positive, default=SHARDS, help=f"default: {SHARDS}")
    parser.add_argument("--turns", type=positive, default=5, help="default: 5")
    options = parser.parse_args()
    print("\n".join(f"* {key}: {value}" for key, value in surroundings().items()))
    print(
        "\n| model | the result is | seconds until it is one array | of it joining | ÷ one object |"
    )
    print("|---|---|---|---|---|")
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-") as folder,
        measured_store.running(Path(folder)) as store,
    ):
        bucket = store.server.create_bucket(BUCKET)
        for layout in (layouts.resnet18(), layouts.vgg16()):
            work = Workload(layout, 1, layout.name)
            work.upload_whole(bucket)
            work.upload_shards(bucket, options.shards)
            whole, pieces = (
                [bucket.presign_get(key, None, _LIFETIME) for key in keys]
                for keys in (
                    work.whole_keys(),
                    [key for (key,) in work.shard_keys(options.shards)],
                )
            )
            ways = {
                "one object": (whole, 1),
                f"{options.shards} objects, one after another": (pieces, 1),
                f"{options.shards} objects at once": (pieces, options.shards),
            }
            turns = [{name: join(*way) for name, way in ways.items()} for _ in range(options.turns)]
            alone = [turn["one object"] for turn in turns]
            for name in ways:
                about = f"{layout.name}, {layout.mebibytes} MiB"
                print(row(about, name, [turn[name] for turn in turns], alone), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
