"""Count and price the store requests of a slow round, and of a suspended series.

    python -m benchmarks waiting_cost --revision 68a5aed1    # about 15 minutes, mostly idle
    python -m benchmarks waiting_cost --seconds 10 --repeats 1

Four invited sites deliver a tiny model after 70, 80, 90 and 100% of `--seconds`. Every request counts, from the
opening of that round to the opening of the next. All series run side by side, each a few seconds after the last.
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from harness.arguments import parser_for, positive
from harness.backend import BUCKET
from reporting.pages import render

from gradsharding.store.embedded import EmbeddedStore
from suites.micro.recording import add_output_option, record, save
from suites.rounds.main import revision_python
from suites.waiting.series import Series

SECONDS = 600
REPEATS = 5
_SHARES = (0.7, 0.8, 0.9, 1.0)
_SUSPENDED_MEMBERS = 10
_POLL_SECONDS = 2.0
"""The repeats spread their last uploads over the coordinator's interval, to meet every phase of it."""


def measure(folder: Path, pythons: dict[str, str], seconds: int, repeats: int) -> dict[str, Any]:
    """Run the rounds of each version, and a suspended series of the current one."""
    with ExitStack() as stack:
        store = stack.enter_context(EmbeddedStore.start(folder / "store"))
        store.create_bucket(BUCKET)
        suspended = stack.enter_context(Series(store, folder / "suspended"))
        suspended.begin(store, _SUSPENDED_MEMBERS)
        suspended.suspend()
        running: list[tuple[str, Series]] = []
        for repeat in range(repeats):
            training = [share * seconds for share in _SHARES]
            training[-1] += _POLL_SECONDS * repeat / repeats
            for version, python in pythons.items():
                series = Series(store, folder / f"series-{len(running)}", python)
                stack.enter_context(series)
                series.begin(store, len(training))
                series.start_sites(training)
                running.append((version, series))
                print(f"Started series {len(running)} ({version})", file=sys.stderr)
        rounds: dict[str, list[dict[str, Any]]] = {version: [] for version in pythons}
        for version, series in running:
            rounds[version].append(series.measure_round(seconds))
        return {"rounds": rounds, "suspended": suspended.measure_idle(seconds)}


def main() -> int:
    """Print the bills and delays."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--seconds", type=positive, default=SECONDS, help=f"longest training (default: {SECONDS})")
    add(
        "--repeats", type=positive, default=REPEATS, help=f"series per version (default: {REPEATS})"
    )
    add("--revision", help="also measure the round at this Git revision")
    add_output_option(parser)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="gradsharding-") as folder:
        pythons = {"current": sys.executable}
        if options.revision:
            pythons[options.revision] = revision_python(options.revision, Path(folder))
        results = measure(Path(folder), pythons, options.seconds, options.repeats)
    run = record(
        results, seconds=options.seconds, repeats=options.repeats, revision=options.revision
    )
    is_default = (options.seconds, options.repeats) == (SECONDS, REPEATS)
    save("waiting_cost", run, options.output, is_default)
    print(render("micro/waiting_cost.md", micro={"waiting_cost": [run]}))
    return 0
