"""Render the history of a series as text, for the terminal and the HTML report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING

from gradsharding._coordinator.planning.inputs.metrics import format_share
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.rounds.participation import status_words
from gradsharding._shared.secure.phases import Phase
from gradsharding._shared.text import (
    format_bytes,
    format_rounds,
    format_score,
    format_seconds,
)
from gradsharding._tools.reports.left_out import describe_sites, exclusion_warning, left_out
from gradsharding._tools.reports.reader import COUNTED_LATER
from gradsharding.api.series import ALL_DISCARDED, UNSCORED
from gradsharding.cli.reports.evaluations import evaluation_rows
from gradsharding.cli.ui.terminal import printable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from gradsharding._shared.documents.manifest import Manifest
    from gradsharding._tools.reports.report import RoundSummary, SeriesReport

MAX_METRIC_COLUMNS = 4
WHICH_MODEL = (
    "A round's metrics describe the model that its clients started from and their local training, "
    "not the round's own output."
)
USED = ("Used", "Stale")
WHICH_MEMBERS = "The fraction after a mean counts the members that it covers."


def metric_names(report: SeriesReport) -> list[str]:
    """List the reported metrics: the one in ``spec.best`` first, then the most frequent."""
    counts = Counter(name for summary in report.rounds for name in summary.metrics)
    return sorted(counts, key=lambda name: (name != report.best_metric, -counts[name], name))


def overview(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield the (name, value) rows that summarize the whole series."""
    states = Counter(summary.state for summary in report.rounds)
    total = report.last_round - report.first_round + 1
    counts = [f"{states.pop('Succeeded', 0)} of {total} succeeded"]
    if discarded := len(report.ancestry.discarded):
        counts[0] += f" ({discarded} of them discarded)"
    counts += [f"{count} {state.lower()}" for state, count in states.items()]
    yield "series", f"{report.name}: {describe_state(report)}"
    if report.trial is not None:
        yield "trial", report.trial
    if report.method is not None:
        yield "method", describe_method(report)
    yield "rounds", ", ".join(counts)
    yield from _noise_rows(report)
    yield from sample_rows(report)
    yield from restart_rows(report)
    yield from stop_rows(report)
    if secure := next(
        (summary.secure for summary in reversed(report.rounds) if summary.secure), None
    ):
        yield "secure aggregation", f"threshold {secure.threshold}, roster {secure.fingerprint}"
    if report.model is not None:
        yield "newest model", f"{report.bucket}/{report.model}"
    if report.local_tensors is not None:
        yield "local tensors", report.local_tensors
    yield from evaluation_rows(report)
    yield from best_rows(report)
    if sizes := [summary.bytes_per_client for summary in report.rounds if summary.bytes_per_client]:
        up = sum(traffic.upload for traffic in sizes)
        down = sum(traffic.download for traffic in sizes)
        what = "full models"
        if any(traffic.is_patch for traffic in sizes):
            what = f"patches; the full models are {format_bytes(sum(traffic.model for traffic in sizes))}"
        if report.sample is not None:
            what += "; for a site in every sample"
        yield "per client", f"{format_bytes(up)} up, {format_bytes(down)} down in total ({what})"
    yield from warning_rows(report)


def warning_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield a row about excluded updates, if there are any, and the report's own warnings."""
    if exclusions := exclusion_warning(report.rounds):
        yield "warning", exclusions
    for warning in report.warnings:
        yield "warning", warning


def describe_state(report: SeriesReport) -> str:
    """Name the state, including the two cases that ``state`` has no value for."""
    if report.early_finish is not None:
        return "Finished early"
    if report.pause is not None:
        return "Paused"
    return report.state


def describe_method(made: SeriesReport | Manifest) -> str:
    """Name the method with its hyperparameters, such as ``FedAvgM (serverMomentum 0.9)``."""
    method, parameters = method_words(made)
    return f"{method} ({parameters})" if parameters else method


def method_words(made: SeriesReport | Manifest) -> tuple[str, str]:
    """Return the name of the method or of the user's function, and a list of its parameters."""
    method = made.method or ""
    parameters = made.parameters
    if isinstance(custom := parameters.get("custom"), Mapping):
        method = f"{custom.get('function')} in {custom.get('file')}"
        parameters = custom.get("parameters", {})
    return method, ", ".join(f"{name} {value}" for name, value in parameters.items())


def _noise_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Count discarded rounds too, because their models were published."""
    published = [summary for summary in report.rounds if summary.state == "Succeeded"]
    plain = [summary.round for summary in published if summary.noise_multiplier is None]
    if noisy := [summary.round for summary in published if summary.noise_multiplier is not None]:
        lacking = f", but not in {format_rounds(plain)}" if plain else ""
        yield "noise", f"added in {format_rounds(noisy)}{lacking}"


def sample_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield a row with the size of the sample, if the series draws one."""
    if report.sample is None:
        return
    count = len(report.trainers)
    text = f"{min(report.sample, count)} of {count:,} members per round"
    if unsampled := count - len(asked_members(report)):
        text += f"; {unsampled:,} never sampled"
    yield "sample", text


def asked_members(report: SeriesReport) -> tuple[str, ...]:
    """Return the members that train, except those that no sample has included."""
    if report.sample is None:
        return report.trainers
    sampled = {name for summary in report.rounds for name in summary.members}
    return tuple(name for name in report.trainers if name in sampled)


def stop_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield a row with the reason, if the series has finished early, is paused or has failed."""
    if report.early_finish is not None:
        yield "finished early", report.early_finish.removeprefix("finished early ")
    elif report.pause is not None:
        yield "paused", report.pause
    elif report.state == "Failed":
        yield "failure", _failure(report)


def incomplete_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Count the successful rounds that lacked an update, and name the sites that skipped any."""
    count = 0
    for summary in report.rounds:
        if summary.state == "Succeeded" and not summary.discarded:
            statuses = {summary.clients[name].status for name in summary.members}
            # A method that chooses among the updates has still seen them all.
            if statuses - {"Used", "Unchosen"}:
                count += 1
    if count:
        yield "incomplete", f"{count} of the successful rounds lacked a site's update"
    # A site cannot compress or mask a NaN, so it skips the round. The store does not record why.
    if notices := left_out(report.rounds, "SatOut"):
        yield "skipped by site", f"{describe_sites(notices)}. A site's log says why, such as a NaN"


def restart_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield a row that names the rounds that no longer count, if the series went back."""
    discarded = [summary.round for summary in report.rounds if summary.discarded]
    abandoned = [summary.round for summary in report.rounds if summary.state == "Abandoned"]
    parts = []
    if discarded:
        parts.append(f"discarded {format_rounds(discarded)}")
    if abandoned:
        parts.append(f"abandoned {format_rounds(abandoned)}")
    if parts:
        yield "went back", "; ".join(parts)


def best_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield the rows for ``spec.best``."""
    if (best := report.best) is not None:
        yield "best", f"{best.describe(str(report.best_metric))}, reported {best.source}"
        origin = "" if best.evaluated else f", which round {best.round} started from"
        yield "best model", f"{report.bucket}/{best.model}{origin}"
    elif report.best_metric is not None:
        yield "best", f"none yet for {report.best_metric}"


def model_with_key(report: SeriesReport, key: str) -> str:
    """Name one of the series' models by the round that wrote it."""
    names = {summary.key: f"the model of round {summary.round}" for summary in report.rounds}
    return names.get(key, "the initial model")


def display_status(summary: RoundSummary, client: str) -> str:
    """Return a client's status. A late update is ``Deferred`` in its own round, then ``Stale``."""
    if client in summary.late_updates:
        return "Stale"
    return (
        "Deferred" if summary.clients[client] == COUNTED_LATER else summary.clients[client].status
    )


def round_table(report: SeriesReport) -> list[list[str]]:
    """Return a header and one row per round."""
    names = metric_names(report)[:MAX_METRIC_COLUMNS]
    # The table of evaluations marks a model that won there.
    best = None if report.best is None or report.best.evaluated else report.best.round
    header = ["round", "state", "used", *names, "time", "aggregation", "read", "written"]
    header += ["up/client", "down/client", "notes"]
    return [header, *(_row(summary, names, summary.round == best) for summary in report.rounds)]


def aligned(table: list[list[str]]) -> Iterator[str]:
    """Yield the lines of a table with padded columns and escaped control characters."""
    rows = [[printable(cell) for cell in row] for row in table]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def coverage_note(summary: RoundSummary, name: str) -> str:
    """Say how much of a round stands behind a partial metric, or return "" if all of it does."""
    return (
        f"covers {format_share(summary.coverage[name])} of the weight"
        if name in summary.coverage
        else ""
    )


def phase_notes(summary: RoundSummary) -> Iterator[str]:
    """Name who dropped out of a secure round in each phase, or whom its open phase awaits."""
    if (secure := summary.secure) is None:
        return
    for phase in filter(secure.absent.get, Phase):
        yield f"{describe_members(secure.absent[phase])} absent in phase {phase}"
    if secure.phase is not None:
        yield f"phase {secure.phase}" + (
            f" awaits {describe_members(secure.awaited)}" if secure.awaited else ""
        )


def _failure(report: SeriesReport) -> str:
    if report.only_scores:
        return UNSCORED
    last = report.rounds[-1]
    if last.discarded or last.state == "Abandoned":
        return ALL_DISCARDED
    return f"round {last.round}: {last.message}"


def _count_unused(statuses: Iterable[str]) -> list[str]:
    unused = Counter(status for status in statuses if status not in USED)
    return [f"{count} {status_words(status)}" for status, count in sorted(unused.items())]


def count_stale(staleness: list[int]) -> list[str]:
    """Return a note that counts the late updates that were used, if there are any."""
    if not staleness:
        return []
    low = min(staleness)
    high = max(staleness)
    return [f"{len(staleness)} used with staleness {low}" + (f" to {high}" if high > low else "")]


def _mean(summary: RoundSummary, name: str) -> str:
    covered = summary.member_coverage.get(name)
    return format_score(summary.metrics[name]) + (
        f" ({covered.count}/{covered.members})" if covered else ""
    )


def _row(summary: RoundSummary, names: list[str], is_best: bool) -> list[str]:
    notes = [
        "best" if is_best else "",
        "discarded" if summary.discarded else "",
        *(f"{name} {coverage_note(summary, name)}" for name in names if name in summary.coverage),
        {"Pruned": "pruned", "Deleted": "model deleted"}.get(summary.files or "", ""),
        "its records were deleted" if summary.state == "Missing" else "",
        *count_stale([late.staleness for late in summary.late_updates.values()]),
        *_count_unused(display_status(summary, client) for client in summary.clients),
        *phase_notes(summary),
        summary.message,
    ]
    times = (summary.seconds, summary.aggregation_seconds)
    traffic = summary.bytes_per_client
    sizes = (
        summary.bytes_read,
        summary.bytes_written,
        *((traffic.upload, traffic.download) if traffic else (0, 0)),
    )
    used = "-"
    if summary.state == "Succeeded":
        used = f"{summary.used}/{len(summary.members or summary.clients)}"
    return [
        str(summary.round),
        summary.state,
        used,
        *(_mean(summary, name) if name in summary.metrics else "-" for name in names),
        *("-" if seconds is None else format_seconds(seconds) for seconds in times),
        *(format_bytes(size) if size else "-" for size in sizes),
        ", ".join(filter(None, notes)),
    ]
