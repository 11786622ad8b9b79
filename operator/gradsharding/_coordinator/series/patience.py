"""Finish a series early once ``spec.best.patience`` scored models have not improved on the best.

The decision is taken between rounds, so a round that has started always ends. It is stored before
the sites are told, because the scores can still change afterwards: the final model is evaluated
last, and an improvement then must not reopen a series whose sites have left.

The record lies with the last successful round, and holds only for the ``spec.best`` that it names.
Raising the patience, or going back to an earlier model, therefore lets the series continue.
"""

from collections.abc import Callable

from gradsharding._coordinator.rounds.results import read_document
from gradsharding._coordinator.series.progress import EarlyStop, SeriesProgress
from gradsharding._coordinator.series.records import read_record
from gradsharding._shared.documents.keys import ROUND_STORE_SUFFIX
from gradsharding._shared.store import Bucket
from gradsharding.api.series import SeriesSpec
from gradsharding_reducer.task import canonical_json

VERSION = 1

RECORD_SUFFIX = f"{ROUND_STORE_SUFFIX}patience.json"
"""Appended to the output key of the last successful round."""


def read_stop(series: SeriesSpec, output: Bucket, last: int | None) -> EarlyStop | None:
    """Return the decision to finish with the model of round ``last``, if any. Raises StoreError."""
    goal = series.best
    if goal is None or goal.patience is None or last is None:
        return None
    document = read_document(output, series.output_key(last) + RECORD_SUFFIX)
    if document is None or document.get("version") != VERSION:
        return None
    number = document.get("round")
    if document.get("best") != goal.to_document() or type(number) is not int:
        return None
    if not last <= number < series.last_round:
        return None
    # The patience may have been raised for a while, or another runner may have had another spec.
    if read_record(output, series.output_key(number + 1)) is not None:
        return None
    return EarlyStop(number, goal.metric, goal.patience)


def decide_stop(
    series: SeriesSpec, output: Bucket, progress: SeriesProgress, unimproved: Callable[[], int]
) -> EarlyStop | None:
    """Return why the current round must not start, or None. Raises StoreError.

    ``unimproved`` counts the models that lost since the last improvement. A new decision is stored.
    """
    goal = series.best
    current = progress.current
    last = progress.last_successful_round
    if goal is None or goal.patience is None or current is None or last is None:
        return None
    if progress.missing_model is not None:
        return None
    if read_record(output, series.output_key(current)) is not None:
        return None  # the round has started
    if stop := read_stop(series, output, last):
        return stop
    if unimproved() < goal.patience:
        return None
    stop = EarlyStop(current - 1, goal.metric, goal.patience)
    document = {"version": VERSION, "round": stop.round, "best": goal.to_document()}
    output.put(series.output_key(last) + RECORD_SUFFIX, canonical_json(document))
    return stop
