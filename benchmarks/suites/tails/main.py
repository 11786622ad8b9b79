"""Measure what one bad connection costs, and what the watchdog costs where no connection is bad.

    python -m benchmarks tails
    python -m benchmarks tails --only trickling_put --only slow_link    # replaces only these rows

Rounds and transfers reach the embedded store through relays that add latency and limit each connection's rate.
Each run has one fault, and is compared with an undisturbed run. The two controls run with and without the watchdog.
"""

from __future__ import annotations

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness.arguments import parser_for
from reporting.pages import render
from suites.micro.recording import add_output_option, record, save_parts
from suites.tails import throughput
from suites.tails.cases import ACTIVITIES, CONTROLS, FAULTS, Setting
from suites.tails.runs import Runs
from suites.tails.setup import set_up

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from suites.tails.setup import Setup

PARTS = (*FAULTS, *CONTROLS, "series", "throughput")


def measure(names: Sequence[str], setting: Setting, folder: Path) -> Iterator[dict[str, Any]]:
    """Yield the named parts in their stored format."""
    with set_up(folder) as setup:
        runs = Runs(setup, setting)
        undisturbed: dict[str, dict[str, Any]] = {}
        for name in names:
            print(f"Measuring {name}", file=sys.stderr)
            if name in FAULTS:
                results = _fault(name, runs, undisturbed)
            elif name in CONTROLS:
                results = _control(name, runs, setup, setting)
            elif name == "series":
                results = _series(runs, setting)
            else:
                results = throughput.measure(setup, setting)
            yield record(results, part=name, **asdict(setting))


def _fault(name: str, runs: Runs, undisturbed: dict[str, dict[str, Any]]) -> dict[str, Any]:
    case = FAULTS[name]
    if case.activity not in undisturbed:
        # The first run also warms up the store, and a slow reference would flatter every row.
        both = [runs.checked(runs.run(case.activity)) for _ in range(2)]
        undisturbed[case.activity] = min(both, key=lambda result: result["seconds"])
    return {
        "label": case.label,
        "undisturbed": undisturbed[case.activity],
        "disturbed": runs.checked(runs.run(case.activity, case)),
    }


def _control(name: str, runs: Runs, setup: Setup, setting: Setting) -> dict[str, Any]:
    """Run everything at once, so that both sides of a comparison meet the same pauses."""
    is_starved = name == "starved_store"
    slowdown = 1 if is_starved else setting.slowdown
    arms = {"watched": True, "unwatched": False}
    with (
        setup.starved() if is_starved else nullcontext(),
        ThreadPoolExecutor(len(ACTIVITIES) * len(arms)) as pool,
    ):
        futures = {
            (activity, arm): pool.submit(runs.run, activity, None, slowdown, is_watched)
            for activity in ACTIVITIES
            for arm, is_watched in arms.items()
        }
    activities = {
        activity: {arm: runs.checked(futures[activity, arm].result()) for arm in arms}
        for activity in ACTIVITIES
    }
    return {"control": CONTROLS[name], "activities": activities}


def _series(runs: Runs, setting: Setting) -> dict[str, Any]:
    runs.upload_series()
    with ThreadPoolExecutor(2) as pool:
        undisturbed, disturbed = pool.map(runs.run_series, (0, setting.late_share))
    return {"undisturbed": runs.checked(undisturbed), "disturbed": runs.checked(disturbed)}


def main() -> int:
    """Measure the parts, and print their tables."""
    parser = parser_for(__doc__)
    parser.add_argument("--only", choices=PARTS, action="append", help="a row or part to measure")
    add_output_option(parser)
    options = parser.parse_args()
    names = [name for name in PARTS if name in (options.only or PARTS)]
    parts = []
    with tempfile.TemporaryDirectory(prefix="gradsharding-") as folder:
        for part in measure(names, Setting(), Path(folder)):
            parts.append(part)
            save_parts("tails", parts, options.output, is_default=True)
    print(render("micro/_tails_tables.md", parts=parts))
    return 0
