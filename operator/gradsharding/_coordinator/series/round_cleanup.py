"""Clean up the successful rounds of a series that runs in one process.

Sites wait for the next round, and nobody waits for the cleanup, so it follows the announcement.
It precedes the next round's work. A crash can therefore leave objects of only the last successful
round, which the next run checks. In a cluster, each round's finalizer does this job.
"""

from gradsharding._coordinator.rounds.reading.base_model import companion_keys
from gradsharding._coordinator.rounds.rules.cleanup import clean_up, resume_cleanup
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.series.session import SeriesSession
from gradsharding.api.spec import RoundSpec, cli_uid


class RoundCleanup:
    """The pending cleanup of one runner. Its methods raise StoreError, and can be retried."""

    def __init__(self, session: SeriesSession) -> None:
        self._session = session
        self._pending: Keys | None = None
        self._cleaned: str | None = None
        """The output key of the last round that was cleaned up."""

    @property
    def is_pending(self) -> bool:
        """Whether a round that succeeded in this process still has working objects."""
        return self._pending is not None

    def defer(self, spec: RoundSpec) -> None:
        """Take over the cleanup of a round that has succeeded. No requests."""
        self._pending = Keys(spec.output.key, cli_uid(spec), companion_keys(spec))

    def finish_pending(self) -> None:
        """Clean up the round that ``defer`` was given, if that is still due."""
        keys = self._pending
        if keys is not None:
            clean_up(self._session.output, keys)
            self._cleaned = keys.output
            self._pending = None

    def catch_up(self) -> None:
        """Finish the pending cleanup, or that of an earlier process. Call it after a step."""
        self.finish_pending()
        session = self._session
        last = session.progress.last_successful_round
        if last is None:
            return
        key = session.series.output_key(last)
        if key != self._cleaned:
            resume_cleanup(session.output, key)
            self._cleaned = key
