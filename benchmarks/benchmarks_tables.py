"""Tables and paragraphs in Markdown."""

from __future__ import annotations

import statistics
import textwrap
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from experiments import Trial


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A row for the names of the columns, and one for each of the rows."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


def paragraph(text: str) -> str:
    """In lines that a diff can show."""
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)


def spread(values: Iterable[float], form: str = ".3g") -> str:
    """The median, and between which values it lies."""
    ordered = sorted(values)
    median, least, most = statistics.median(ordered), ordered[0], ordered[-1]
    return f"{median:{form}} ({least:{form}} … {most:{form}})"


def picture(name: str, what: str) -> str:
    """Show a file of the pictures' folder."""
    return f"![{what}](benchmarks/{name})"


def file_name(work: str) -> str:
    """The name of a workload as a part of a file's."""
    return "".join(c if c.isalnum() else "-" for c in work.lower()).replace("--", "-")


def by_system(trials: Iterable[Trial]) -> dict[str, list[Trial]]:
    """The trials of each row of a table, in the order in which they come."""
    found: dict[str, list[Trial]] = {}
    for trial in trials:
        found.setdefault(trial.system, []).append(trial)
    return found


def repeats(groups: Mapping[Any, Sequence[Trial]]) -> str:
    """How often each system ran."""
    least, most = min(map(len, groups.values())), max(map(len, groups.values()))
    count = f"{least} to {most}" if least < most else str(most)
    return f"{count} repeat{'' if most == 1 else 's'}"


def load(
    trials: Sequence[Trial], before: str = "each trial, which holds the trial before it"
) -> str:
    """How busy the machine was ``before`` the trials; empty where nobody looked."""
    loads = [trial.load for trial in trials if trial.load is not None]
    return f"Load of the machine before {before}: {min(loads)} to {max(loads)}." if loads else ""


def machine(surroundings: Mapping[str, str]) -> str:
    """What was measured on, and with which versions."""
    return " with ".join(
        surroundings[name] for name in ("machine", "versions") if name in surroundings
    )
