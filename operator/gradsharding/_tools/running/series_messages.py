"""Turn the positions and rounds of a series into the messages of ``run``."""

from collections.abc import Callable, Iterator

from gradsharding._coordinator.planning.inputs.metrics import format_metrics
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.series.stepping.position import SeriesPosition
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.text import format_seconds
from gradsharding._tools.session.results import RoundResult
from gradsharding.api.series import SeriesSpec
from gradsharding.errors.reason import Reason


class SeriesMessages:
    """Passes each message to ``notify`` once, for as long as it holds."""

    def __init__(self, notify: Callable[[str], None]) -> None:
        self._notify = notify
        self._shown: list[str] = []

    def show(self, series: SeriesSpec, position: SeriesPosition) -> None:
        """Report what is new about a step's position."""
        history = _describe_history(series, position)
        messages = [*history, *_describe_wait(series, position)]
        for message in messages:
            if message not in self._shown:
                self._notify(message)
        self._shown = messages

    def started(self, series: SeriesSpec, number: int, mean_seconds: float | None) -> None:
        """Report an attempt at a round, and the time that the remaining ones may take."""
        message = f"round {number} of {series.last_round}"
        if mean_seconds is not None:
            rounds_left = series.last_round - number + 1
            message += f", about {format_seconds(rounds_left * mean_seconds)} left"
        self._notify(message)

    def ended(self, result: RoundResult, tries_left: int) -> None:
        """Report the metrics of an attempt, or its failure."""
        if not result.succeeded:
            noun = "attempt" if tries_left == 1 else "attempts"
            retries = f", {tries_left} more {noun}" if tries_left > 0 else ""
            self._notify(f"round {result.round} failed{retries}: {result.reason}: {result.message}")
        elif result.metrics:
            shares = Manifest(result.manifest).partial_coverage
            metrics = format_metrics(result.metrics, shares, result.member_coverage)
            self._notify(f"round {result.round}: clients reported {metrics}")


def _describe_history(series: SeriesSpec, position: SeriesPosition) -> Iterator[str]:
    progress = position.progress
    assert progress is not None
    last = progress.last_successful_round
    restart = position.restart
    if restart is not None and (last is None or last < restart.round):
        yield restart.describe()
    if (standing := position.standing) is not None:
        if series.best is not None and (best := standing.best) is not None:
            value = best.describe(series.best.metric)
            yield f"best so far: {value} {best.source}, for the model {best.model}"
        for warning in standing.warnings:
            yield f"warning: {warning.code}: {warning.message}"
    if progress.stop is not None:
        yield progress.stop.describe()


def _describe_wait(series: SeriesSpec, position: SeriesPosition) -> Iterator[str]:
    assert position.progress is not None
    progressing = (Reason.COLLECTING, Reason.AGGREGATING, Reason.EVALUATING)
    is_notice = position.reason is Reason.COLLECTING and position.event == "Normal"
    if position.reason is Reason.SUSPENDED:
        yield f"paused: {position.message}"
    elif position.reason is Reason.MEMBERS_EXPIRED or position.is_tidying or is_notice:
        yield position.message
    elif position.ended is None and position.reason not in progressing:
        yield f"warning: {position.reason}: {position.message}"
    elif position.awaited and position.progress.current is None and series.evaluation is not None:
        names = describe_members(position.awaited)
        limit = format_seconds(series.evaluation.deadline_seconds)
        yield f"waiting for the evaluation of {names}, for at most {limit} in all"
