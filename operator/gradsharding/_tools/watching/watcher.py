"""Poll the store for the state of a series. Writes nothing."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from gradsharding._coordinator.evaluation.frozen import publishes_evaluations
from gradsharding._tools.reports.reader import OnListed, SeriesReader
from gradsharding._tools.reports.report import SeriesReport
from gradsharding._tools.session.round_choice import any_round
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.rejections import RejectionReader
from gradsharding.api.pointer import Pointer


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The result of one poll. ``pointer`` is None if the series has not published one."""

    report: SeriesReport
    pointer: Pointer | None
    has_ended: bool
    expired: tuple[str, ...] = ()
    """The members that need a new invitation."""
    rejections: Mapping[str, str] = field(default_factory=dict)
    """Why the collecting round does not accept a member's update, by member."""


class Watcher:
    """Follows a series, and the edits of its resource file."""

    def __init__(
        self, file: SeriesFile, runtime: Runtime, on_listed: OnListed | None = None
    ) -> None:
        self._file = file
        self._runtime = runtime
        self._reader = SeriesReader(file.series, runtime, on_listed)
        self._has_read = False
        self._rejections = RejectionReader(runtime)

    def poll(self) -> Snapshot:
        """Read what has changed. Raises StoreError, after which it may be called again."""
        with self._runtime.cluster_hint(any_round(self._file.series)):
            pointer = self._reader.pointer()
            first = self._file.series.first_round
            self._file.reread()
            series = self._file.series
            # In a cluster, the series can be extended without an edit of the file.
            if pointer is not None and pointer.rounds > series.last_round:
                series = replace(series, rounds=pointer.rounds - first + 1)
            report = self._reader.update(series, pointer)
            is_update = self._has_read
            self._has_read = True
            if not _has_ended(report, pointer, publishes_evaluations(series)):
                rejections = self._rejections.read(self._reader.series, report, pointer)
                return Snapshot(report, pointer, False, self._reader.expired, rejections)
            # An update revisits only the recent rounds, but the last report should be exact.
            if is_update:
                report = self._reader.read()
            return Snapshot(report, pointer, True)


def _has_ended(report: SeriesReport, pointer: Pointer | None, evaluates: bool) -> bool:
    if pointer is not None and not pointer.has_ended and pointer.has_restarted_since(pointer.round):
        return False  # the series is held, even if it has no round left
    if report.state != "Finished" or not evaluates or pointer is None:
        return report.state != "Unfinished"
    # The last manifest precedes both the final pointer and the final model's record.
    is_offered = any(evaluation.model == report.model for evaluation in report.evaluations)
    # No runner waits for the evaluations of a discarded model.
    is_frozen = all(model.frozen_at is not None or model.discarded for model in report.evaluations)
    return pointer.has_ended and is_frozen and (is_offered or pointer.evaluation is None)
