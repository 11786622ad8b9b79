"""Decide whether a site's scores may be sent, and whether they came in time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from gradsharding.api.pointer import Pointer

if TYPE_CHECKING:
    from collections.abc import Mapping

    from gradsharding._site.federation.loop.current_round import CurrentRound
    from gradsharding._site.federation.loop.polling import PointerReader
    from gradsharding._site.federation.scoring_queue import ScoringQueue
    from gradsharding._site.federation.transfers.base import TransferSetup

_NOT_SHARED = (
    "no evaluation was sent: with secure aggregation, a site shares evaluations only with "
    "--share-metrics, or share_metrics=True"
)


class ScoreSender:
    """Submits one site's evaluations."""

    def __init__(
        self,
        setup: TransferSetup,
        reader: PointerReader,
        current: CurrentRound,
        scoring: ScoringQueue,
    ) -> None:
        self._access = setup.access
        self._last_wait = setup.last_wait
        self._reader = reader
        self._current = current
        self._scoring = scoring

    def submit(
        self, pointer: Pointer, metrics: Mapping[str, Any], num_examples: float | None
    ) -> bool:
        """Send scores of the pointer's model, and return whether they were stored in time."""
        # Imported here, because it loads numpy.
        from gradsharding._site.federation.evaluating import late_message, send_evaluation

        if not self._current.transfer.may_send_metrics(pointer):
            self._last_wait.report(_NOT_SHARED)
            return False
        access = self._access
        tell = self._last_wait.tell
        if self._scoring.seconds_late(pointer) > 0:
            self._reader.read()  # the coordinator may have extended the deadline
        # A late score is sent too, because a runner that has been offline still takes it.
        if not send_evaluation(access.store, pointer, access.client, metrics, num_examples, tell):
            return False
        seconds_late = self._scoring.seconds_late(pointer)
        if seconds_late > 0:
            tell(late_message(pointer, seconds_late))
        return seconds_late <= 0
