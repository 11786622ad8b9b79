"""Store the results of an AWS run, and format its estimate and its summary."""

from __future__ import annotations

import statistics
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from aws.estimate import OUT_OF_AWS_GB
from harness.results import write_json

from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES

if TYPE_CHECKING:
    from pathlib import Path

    from aws.estimate import RunEstimate
    from harness.updates import Workload


@dataclass(frozen=True)
class Row:
    """One stored round. ``billed_ms`` lists every invocation. ``error`` is the largest absolute difference from
    the float64 mean, or None if it was not checked."""

    system: str
    memory_mib: int
    repeat: int
    oom: bool
    wall_seconds: float
    billed_ms: list[int]
    gb_seconds: float
    peak_bytes: int
    gets: int
    puts: int
    usd: float
    error: float | None


@dataclass
class Results:
    """A run that is saved after every round."""

    file: Path
    about: dict[str, Any]
    rows: list[Row] = field(default_factory=list)

    def add(self, row: Row) -> None:
        """Append a round and save the file."""
        self.rows.append(row)
        write_json(self.file, {"about": self.about, "rows": [asdict(row) for row in self.rows]})

    def finished(self, system: str) -> list[Row]:
        """Return a system's rounds that did not run out of memory."""
        return [row for row in self.rows if row.system == system and not row.oom]


def estimate(work: Workload, expected: RunEstimate) -> str:
    """Format the estimate that is shown before confirmation."""
    lines = [
        f"{work.name}, {expected.repeats} rounds per system, estimated with cold starts:",
        "",
        "| system | MB | calls | seconds | GB-seconds | $ per 1,000 rounds |",
        "| --- | --- | --- | --- | --- | --- |",
        *(
            f"| {one.name} | {one.memory_mib:,} | {one.calls} | {one.seconds:.1f} | {one.gb_seconds:.2f} "
            f"| {1000 * one.usd:.3g} |"
            for one in expected.rounds
        ),
        "",
        (
            f"Total: about ${expected.usd:.2f}, at list prices of {PRICES.date} and without free tiers, for about "
            f"{expected.seconds / 60:.0f} minutes of rounds. This machine uploads {expected.uploaded / 1e6:,.0f} MB and downloads "
            f"{expected.downloaded / 1e6:,.0f} MB (${expected.downloaded / 1e9 * OUT_OF_AWS_GB:.2f} of the total, at "
            f"${OUT_OF_AWS_GB} per GB of egress)."
        ),
    ]
    return "\n".join(lines)


def table(results: Results) -> str:
    """Format the results with one row per system."""
    about, rows = results.about, results.rows
    names = list(dict.fromkeys(row.system for row in rows))
    costs = {
        name: statistics.median(row.usd for row in results.finished(name))
        for name in names
        if results.finished(name)
    }
    ours = next((usd for name, usd in costs.items() if name.startswith("ours")), None)
    spent = sum(row.usd for row in rows)
    lines = [
        f"# {about['work']} on AWS Lambda",
        "",
        (
            f"Run {about['run']} in {about['region']}, {about['arch']}, Python {about['python']}; prices of {about['prices']}. "
            f"The clients' requests are excluded. Rounds cost ${spent:.6f}; ${about['estimated_usd']:.4f} "
            "was estimated for the whole run."
        ),
        "",
        (
            "| system | MB | out of memory in | rounds | seconds | billed: first round, then median | largest process, MB "
            "| GETs / PUTs | $ per 1,000 rounds | cost ratio | largest error |"
        ),
        "| --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- |",
        *(_line(name, results, costs.get(name), ours) for name in names),
    ]
    return "\n".join(lines) + "\n"


def _line(name: str, results: Results, usd: float | None, ours: float | None) -> str:
    died = ", ".join(f"{r.memory_mib:,}" for r in results.rows if r.system == name and r.oom)
    found = results.finished(name)
    if usd is None or not found:
        return f"| {name} | none | {died} | 0 | | | | | | | |"
    billed = [sum(row.billed_ms) / 1e3 for row in found]
    later = f", {statistics.median(billed[1:]):.2f}" if billed[1:] else ""
    errors = [row.error for row in found if row.error is not None]
    return (
        f"| {name} | {found[-1].memory_mib:,} | {died or '-'} | {len(found)} "
        f"| {statistics.median(row.wall_seconds for row in found):.2f} | {billed[0]:.2f}{later} "
        f"| {max(row.peak_bytes for row in found) / 1e6:.0f} | {found[-1].gets} / {found[-1].puts} "
        f"| {1000 * usd:.3g} | {f'{usd / ours:.2f}' if ours else ''} | {max(errors):.1e} |"
    )
