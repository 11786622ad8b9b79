"""Send a site's update, or its notice that it skips the round."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any

from gradsharding._shared.documents.status_notice import SiteState
from gradsharding._site.federation.loop.transfer_log import log_transfer
from gradsharding._site.transport.upload import Uploaded
from gradsharding.api.pointer import Pointer
from gradsharding.errors import UpdateError
from gradsharding.formats.metadata.metrics import ranking_first

if TYPE_CHECKING:
    from gradsharding._site.federation.access.base import SeriesAccess
    from gradsharding._site.federation.loop.current_round import CurrentRound
    from gradsharding._site.federation.loop.polling import PointerReader
    from gradsharding._site.transport.sources.content import Update

log = logging.getLogger("gradsharding.client")


class UpdateSender:
    """Ends a site's work on a round."""

    def __init__(self, access: SeriesAccess, reader: PointerReader, current: CurrentRound) -> None:
        self._access = access
        self._reader = reader
        self._current = current

    def send(self, pointer: Pointer, update: Update, options: dict[str, Any]) -> Uploaded:
        """Upload an update for the pointer's round."""
        if self._access.is_evaluator(pointer):
            raise UpdateError(
                f"{self._access.client!r} has the role Evaluator, so no round takes its update: "
                "call submit_evaluation instead, or ask the series' owner to change the role"
            )
        self._current.record_training(pointer)  # even if the update turns out to be too late
        if "metrics" in options:
            options["metrics"] = ranking_first(options["metrics"], pointer.best_metric)
        started = time.monotonic()
        assert self._current.assignment is not None
        transfer = self._current.transfer_for(pointer)
        status = self._current.status
        status.announce(pointer, SiteState.UPLOADING)
        try:
            sent = transfer.upload(pointer, self._current.assignment, update, options)
        finally:
            status.cancel()
        status.record_response()
        self._reader.schedule.record_upload()
        log_transfer(pointer, "uploaded", sent.bytes_sent, started)
        return sent

    def sit_out(self, pointer: Pointer) -> None:
        """Tell the pointer's round not to wait for this site."""
        self._current.transfer_for(pointer).sit_out(pointer)
        self._current.status.record_response()
        self._reader.schedule.record_upload()
        log.info("round %d: this site skips it", pointer.round)
