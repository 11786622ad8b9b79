"""Record the best models, so that they survive the removal of ``best`` or ``evaluation``.

Without those fields, no process can tell from the history which model was the best. The marker of
a pruned round says so too, but a model needs protection before its round expires.
"""

import logging
from collections.abc import Sequence
from typing import NamedTuple

from gradsharding._coordinator.evaluation.frozen import publishes_evaluations
from gradsharding._coordinator.series.housekeeping.pending_writes import PendingWrites
from gradsharding._coordinator.series.ranking.value import Best
from gradsharding._coordinator.series.summary import summary_key
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import StoreRefused
from gradsharding_reducer.task import canonical_json

_log = logging.getLogger("gradsharding.series")

VERSION = 1


class _Record(NamedTuple):
    """The rounds of the unbeaten models in the last ranking, and in the last one by evaluations."""

    ranked: tuple[int, ...] = ()
    evaluated: tuple[int, ...] = ()


class LastBest:
    """The record of one series. Create a new one when the spec changes. May raise StoreError."""

    def __init__(self, series: SeriesSpec, writes: PendingWrites) -> None:
        self._series = series
        self._writes = writes
        self._key = summary_key(series).removesuffix(SERIES_SUFFIX) + ".best" + SERIES_SUFFIX
        self._is_evaluating = publishes_evaluations(series)
        self._record: _Record | None = None

    def save(self, unbeaten: Sequence[Best]) -> None:
        """Store the result of a complete ranking, if there is one and it has changed."""
        if not unbeaten:
            return
        stored = self._stored()
        evaluated = self._rounds([best for best in unbeaten if best.evaluated])
        record = _Record(self._rounds(unbeaten), evaluated or stored.evaluated)
        if record == stored:
            return
        try:
            self._writes.put(self._key, canonical_json({"version": VERSION, **record._asdict()}))
        except StoreRefused as error:
            if error.code != "AccessDenied":  # permissions may name only the rounds' own keys
                raise
            _log.info("series %s: cannot record the best model: %s", self._series.name, error)
        self._record = record

    def spared(self) -> set[str]:
        """Return the keys of the recorded models that no model can beat under the current spec."""
        series = self._series
        numbers: set[int] = set()
        if series.best is None:
            numbers.update(self._stored().ranked)
        if not self._is_evaluating:
            numbers.update(self._stored().evaluated)
        return {
            series.output_key(number) for number in numbers if not series.restarts.drops(number)
        }

    def _rounds(self, values: Sequence[Best]) -> tuple[int, ...]:
        numbers = {self._series.model_number(best.model) for best in values}
        return tuple(sorted(number for number in numbers if number is not None))

    def _stored(self) -> _Record:
        if self._record is None:
            self._record = self._read()
        return self._record

    def _read(self) -> _Record:
        try:
            document = self._writes.read(self._key)
        except StoreRefused as error:
            if error.code != "AccessDenied":  # such as rejected keys, which may hide a record
                raise
            return _Record()
        if document is None or document.get("version") != VERSION:
            return _Record()
        return _Record(_numbers(document.get("ranked")), _numbers(document.get("evaluated")))


def _numbers(value: object) -> tuple[int, ...]:
    if not isinstance(value, list):
        return ()
    return tuple(number for number in value if isinstance(number, int))
