"""The sections on how much faster more functions make a round."""

from __future__ import annotations

from typing import TYPE_CHECKING

from baselines.models.table import SWEEP as OF_THE_PAPER
from benchmarks_pictures import lines
from benchmarks_tables import by_system, file_name, paragraph, picture, repeats, spread, table
from bills import billed_seconds, each_ratio, ratios
from paper_matrix import AT_ONCE

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from experiments import Trial

SPEED_UP = 14.0
"""The goal, from the fewest functions to the most."""


def sweep(work: str, rows: Sequence[Trial], pictures: Path) -> str:
    """Of rounds whose functions all run at once."""
    groups, here = (
        {
            int(name.rpartition("=")[2]): found
            for name, found in by_system(rows).items()
            if name.startswith(kind)
        }
        for kind in ("ours", "paper")
    )
    if not groups:
        return f"## More shards: {work}\n\nOurs is yet to be run."
    fewest, most = min(groups), max(groups)
    ours = {m: ratios(groups[fewest], groups[m], lambda t: t.seconds) for m in groups}
    theirs = {row.shards: row.wall_seconds for row in OF_THE_PAPER}
    papers = {m: theirs[fewest] / seconds for m, seconds in theirs.items() if m in groups}
    file = f"sweep-{file_name(work)}.png"
    lines(
        pictures / file,
        {"ours, measured here": ours, "the paper's own, on AWS": papers, "ideal": {m: m / fewest for m in groups}},
        "functions", "times as fast as with the fewest",
    )  # fmt: skip
    body = [
        [
            str(m),
            spread(t.seconds for t in groups[m]),
            f"{ours[m]:.2f}",
            f"{papers[m]:.2f}" if m in papers else "",
            *([spread(t.seconds for t in here[m]) if m in here else ""] if here else []),
        ]
        for m in sorted(groups)
    ]
    head = ["M", "seconds: median (least … most)", "times as fast", "the paper's own, N=20 on AWS"]
    head += (
        [f"the paper's way, here, in {next(iter(here.values()))[0].memory_mib:,} MiB"]
        if here
        else []
    )
    turns = each_ratio(groups[fewest], groups[most], lambda t: t.seconds)
    passed = ours[most] >= SPEED_UP
    verdict = "PASS" if passed else "**FAIL**"
    why = (
        ""
        if passed
        else " What bounds it: [performance](performance.md#more-shards-on-one-machine)."
    )
    return (
        f"## More shards: {work}\n\n{repeats(groups)} with Lambda's limits, functions of "
        f"{groups[fewest][0].memory_mib} MiB. Whole rounds, with what the operator's side does.\n\n{table(head, body)}\n\n"
        f"Goal: {SPEED_UP:g} times as fast with {most} functions as with {fewest}. Measured {ours[most]:.2f} "
        f"(turn by turn {min(turns):.2f} to {max(turns):.2f}): {verdict}.{why}\n\n"
        f"{picture(file, 'Speed-up by the number of shards')}"
    )


def apart(work: str, rows: Sequence[Trial]) -> str:
    """Of rounds whose functions took turns."""
    groups = by_system(sorted((t for t in rows if not t.oom), key=lambda t: t.calls))
    title = f"## More shards, a few at a time: {work}"
    if len(groups) < 2:
        return f"{title}\n\nOne end of it is yet to be run."
    fewest = next(iter(groups.values()))
    body = [
        [
            name,
            spread(t.seconds for t in found),
            f"{ratios(fewest, found, lambda t: t.seconds):.2f}",
            spread(billed_seconds(t) / t.calls for t in found),
            f"{max(t.error for t in found):.1e}",
        ]
        for name, found in groups.items()
    ]
    head = ["system", "seconds", "times as fast", "seconds of an average call", "largest error"]
    about = paragraph(
        f"{repeats(groups)} with Lambda's limits, functions of {rows[0].memory_mib} MiB. On Lambda every function brings its own "
        f"share of a processor, which a small machine cannot give to many at once. So here at most {AT_ONCE} run at a time, and "
        "a round's seconds are put together: those before the first call, the longest call, and those after the last. This shows what "
        f"the code allows beside the goal of {SPEED_UP:g} times. It is no round's wall time: it assumes a store that keeps up, "
        "and that all calls begin at the same moment."
    )
    return f"{title}\n\n{about}\n\n{table(head, body)}"
