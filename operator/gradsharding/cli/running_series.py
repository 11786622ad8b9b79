"""Render the progress and result of ``gradsharding run`` for a series."""

from collections import deque
from collections.abc import Iterator

from gradsharding._coordinator.planning.inputs.metrics import format_metrics
from gradsharding._shared.text import format_rounds
from gradsharding._tools.reports.left_out import describe_counts
from gradsharding._tools.running.series import SeriesCallbacks
from gradsharding._tools.session.results import RoundResult, SeriesResult
from gradsharding.api.series import ONLY_SCORES, SeriesSpec
from gradsharding.cli.ui.display import display
from gradsharding.cli.ui.terminal import print_error, print_json, print_message, print_table
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code
from gradsharding.formats.names import member_of

_REMEMBERED_WARNINGS = 256


def series_callbacks() -> SeriesCallbacks:
    """Show progress on stderr, and print each distinct warning once, when its round ends."""
    printed: deque[ModelWarning] = deque(maxlen=_REMEMBERED_WARNINGS)

    def on_round(result: RoundResult) -> None:
        for warning in result.warnings:
            if warning not in printed:
                printed.append(warning)
                print_error("warning", f"round {result.round}: {warning.code}: {warning.message}")

    def on_slip(warning: ModelWarning) -> None:
        print_error("warning", f"{warning.code}: {warning.message}")

    return SeriesCallbacks(
        lambda _number: display(in_series=True), print_message, on_round, on_slip
    )


def show_series(series: SeriesSpec, result: SeriesResult, as_json: bool) -> None:
    """Print the result to stdout, and the error, if any, to stderr."""
    if as_json:
        print_json(result.to_dict())
    else:
        print_table(_rows(series, result))
    if result.failed_round is not None:
        failed = result.rounds[-1]
        print_error("error", f"round {failed.round}: {failed.reason}: {failed.message}")
    elif not result.succeeded:
        print_error("error", result.message)


def _rows(series: SeriesSpec, result: SeriesResult) -> Iterator[tuple[str, str]]:
    in_this_run = sum(attempt.succeeded for attempt in result.rounds)
    done = f"{result.completed} of {series.rounds} rounds are done"
    if series.rounds:
        yield "series", f"{series.name}: {done}, {in_this_run} in this run"
    else:
        yield "series", f"{series.name}: {ONLY_SCORES}"
        yield "scores", "gradsharding report shows them" if result.succeeded else "none"
    if result.finished_early:
        yield "finished early", "spec.best.patience has run out"
    if result.discarded:
        yield "discarded", format_rounds(result.discarded)
    if result.skipped:
        yield "skipped", ", ".join(map(str, result.skipped))
    if counts := describe_counts(_left_out_members(series, result)):
        yield "left out", f"in this run, the updates of {counts}"
    if result.key is not None:
        yield "last output", f"{result.bucket}/{result.key}"
    if result.metrics:
        metrics = format_metrics(result.metrics, result.coverage, result.member_coverage)
        yield "metrics", f"{metrics}, measured before the last aggregation"
    if series.best is not None and (best := result.best) is not None:
        value = best.describe(series.best.metric)
        yield "best model", f"{result.bucket}/{best.model}: {value}, reported {best.source}"
    if (roster := series.roster) is not None:
        yield "roster", roster.fingerprint
    if series.pointer is not None:
        yield "pointer", f"{series.pointer.bucket}/{series.pointer.key}"
    yield "time", f"{result.seconds:.1f} s"


def _left_out_members(series: SeriesSpec, result: SeriesResult) -> Iterator[str]:
    """Yield a site's name for each successful round that rejected or excluded its update."""
    no_faults = (RejectionCode.SAT_OUT, RejectionCode.NOT_A_MEMBER)
    for attempt in result.rounds:
        if not attempt.succeeded or attempt.round is None or attempt.round in result.discarded:
            continue
        names = set()
        for key, reason in (*attempt.rejected.items(), *attempt.excluded.items()):
            if rejection_code(reason) not in no_faults:
                # A late update is under the prefix of an earlier round.
                prefixes = (series.updates_location(n)[1] for n in range(attempt.round, 0, -1))
                names.add(member_of(key, next(filter(key.startswith, prefixes), "")))
        yield from names
