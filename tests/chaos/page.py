"""Store the results of runs, and describe them in docs/benchmarks/reliability.md."""

import json
import re
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path

from chaos.schedule import KINDS, LONG_PAUSE_SECONDS, NODE, PAUSE

PAGE = Path(__file__).parents[2] / "docs/benchmarks/reliability.md"
RESULTS = Path(__file__).with_name("results.json")
_RESULT = re.compile(
    r"(<!-- Written by `make chaos[^>]*-->\n).*?(<!-- End of the result)", re.DOTALL
)


@dataclass(frozen=True)
class Result:
    """The figures of a run that has passed.

    Attributes:
        arguments: The options that repeat it.
        machine: The hardware.
        load: The load average of its last 15 minutes.
        rounds: The number of rounds.
        seconds: The duration of the series.
        faults: The number of faults that hit, by the title of their kind.
        events: Other counts, by title.
    """

    arguments: str
    machine: str
    load: int
    rounds: int
    seconds: int
    faults: dict
    events: dict


def count_faults(hits):
    counts = Counter((fault.target, fault.action) for fault in hits)
    return {kind.title: counts[kind.target, kind.action] for kind in KINDS}


def count_events(hits, manifests, store_errors, late_records):
    outcomes = [attempt["outcome"] for manifest in manifests for attempt in manifest["attempts"]]
    pauses = [fault.seconds for fault in hits if fault.action == PAUSE]
    revised = sum(manifest["plan"]["revision"] > 1 for manifest in manifests)
    return {
        f"Pauses that lasted {LONG_PAUSE_SECONDS} seconds": pauses.count(LONG_PAUSE_SECONDS),
        "Retried invocations in the manifests": len(outcomes) - outcomes.count("Done"),
        "Rounds that needed a second revision": revised,
        "Store errors that the sites retried": store_errors,
        "Late shard records that the operator had not yet removed": late_records,
    }


def describe(results):
    """Return the figures as Markdown."""
    faults = sum((Counter(result.faults) for result in results), Counter())
    on_nodes = sum(faults[kind.title] for kind in KINDS if kind.target == NODE)
    rounds = sum(result.rounds for result in results)
    summary = (
        f"{rounds} rounds survived **{faults.total()} faults**, {on_nodes} of them on nodes.\n"
        "No round failed, and every model was exact."
    )
    return "\n".join([summary, "", *_run_table(results), ""])


def describe_counts(result):
    """Return one run's faults and other events as a Markdown table."""
    rows = [_row(title, count) for title, count in (result.faults | result.events).items()]
    return "\n".join([*_header("Event", "Count"), *rows])


def load(file=RESULTS):
    if not file.exists():
        return []
    return [Result(**fields) for fields in json.loads(file.read_text())]


def publish(result, page=PAGE, file=RESULTS):
    """Store a result, in place of one with the same arguments, and rewrite the page's table."""
    by_arguments = {stored.arguments: stored for stored in (*load(file), result)}
    results = list(by_arguments.values())
    file.write_text(json.dumps([asdict(stored) for stored in results], indent=2) + "\n")
    text, count = _RESULT.subn(
        lambda match: f"{match[1]}\n{describe(results)}\n{match[2]}", page.read_text()
    )
    if count != 1:
        raise ValueError(f"{page} lacks the two comments that enclose the result: restore them.")
    page.write_text(text)


def _run_table(results):
    yield from _header("Run", "`ARGS`", "Minutes", "Machine", "Load average")
    for number, result in enumerate(results, 1):
        minutes = f"{result.seconds / 60:.1f}"
        yield _row(number, f"`{result.arguments}`", minutes, result.machine, result.load)


def _header(*titles):
    yield _row(*titles)
    yield "|---" * len(titles) + "|"


def _row(*cells):
    return f"| {' | '.join(map(str, cells))} |"
