"""Download whole models, and upload updates whole."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from gradsharding._site.federation.errors import IdentityRequired
from gradsharding._site.federation.transfers.base import Transfer
from gradsharding._site.federation.transfers.delivery import Delivery
from gradsharding._site.transport.connection.waiting import Pause
from gradsharding._site.transport.download import download, download_model
from gradsharding._site.transport.objects.options import DownloadOptions
from gradsharding.errors import StoreRefused

if TYPE_CHECKING:
    import os

    from gradsharding._site.federation.assignment import Assignment
    from gradsharding._site.federation.transfers.base import TransferSetup
    from gradsharding._site.federation.transfers.downloaded_base import DownloadedBase
    from gradsharding._site.transport.connection.waiting import Tell
    from gradsharding._site.transport.download import Downloaded
    from gradsharding._site.transport.objects.sending import Uploaded
    from gradsharding._site.transport.sources.content import Update
    from gradsharding.api.pointer import Model, Pointer


def takes_deltas(pointer: Pointer) -> bool:
    """Check whether a series wants unmasked deltas, as one with compression or late updates does."""
    return pointer.takes_marked_deltas and pointer.roster is None


class PlainTransfer(Transfer):
    """The transfer of a site without a pinned roster. In a secure series it can only download."""

    def __init__(self, setup: TransferSetup) -> None:
        self._setup = setup
        self._access = setup.access
        self._delivery = Delivery(setup)
        self._downloaded: DownloadedBase | None = None

    def suits(self, pointer: Pointer) -> bool:
        """Check that the series does not want deltas."""
        return not takes_deltas(pointer)

    def enter(self, pointer: Pointer, until: float) -> Pointer | Pause:  # noqa: ARG002
        """Return the pointer unless the round has a usable update. Raises IdentityRequired."""
        self._require_plain(pointer)
        if not self._delivery.has_sent(pointer):
            return pointer
        return Pause(
            f"round {pointer.round} is {pointer.state} and already has an update from "
            f"{self._access.client}"
        )

    def follow(self, pointer: Pointer) -> Pointer | None:
        """Move to the newer round if it needs an update."""
        if pointer.roster is not None:
            return None
        needs_update = pointer.collects(pointer.round) and not self._delivery.has_sent(pointer)
        # An earlier round would still accept the update, as a delta against the wrong model.
        return pointer if needs_update or pointer.max_staleness is not None else None

    def download(
        self,
        pointer: Pointer,
        path: str | os.PathLike[str],
        tell: Tell,  # noqa: ARG002
        options: dict[str, Any],
    ) -> Downloaded:
        """Download the whole model."""
        from gradsharding._site.federation.transfers.downloaded_base import DownloadedBase

        model = pointer.model
        assert model is not None
        store = self._access.store.other(model.bucket)
        settings = DownloadOptions(**{"config": pointer.config, **options})
        done = download_model(store, model, path, settings, self._access.manifests)
        self._downloaded = DownloadedBase(pointer, done)
        if self._downloaded.header is not None:
            self._delivery.adopt_header(model, self._downloaded.header)
        return done

    def download_best(
        self,
        pointer: Pointer,  # noqa: ARG002
        model: Model,
        path: str | os.PathLike[str],
        options: dict[str, Any],
    ) -> Downloaded:
        """Download the whole model."""
        store = self._access.store.other(model.bucket)
        return download(store, model.key, path, pointed=model, **options)

    def upload(
        self,
        pointer: Pointer,
        assignment: Assignment,  # noqa: ARG002
        update: Update,
        options: dict[str, Any],
    ) -> Uploaded:
        """Check that the round is open, and upload the update."""
        started = time.monotonic()
        latest = self._access.require_open(pointer)
        self._require_plain(latest)
        try:
            sent = self._send(latest, update, options)
        except StoreRefused:
            self._access.explain_refusal(pointer)
            raise
        if sent.bytes_sent:
            self._access.estimate.record_upload(started)
        return sent

    def sit_out(self, pointer: Pointer) -> None:
        """Store a notice. A quantization residual stays as it is, for the site's next update."""
        latest = self._access.require_open(pointer)
        self._require_plain(latest)
        try:
            self._delivery.send_notice(latest)
        except StoreRefused:
            self._access.explain_refusal(pointer)
            raise

    def may_send_metrics(self, pointer: Pointer) -> bool:
        """Allow metrics, unless the series is or was secure and the site has not agreed."""
        is_plain = pointer.roster is None and self._access.plain_refusal() is None
        return is_plain or self._setup.shares_metrics

    def _require_plain(self, pointer: Pointer) -> None:
        if pointer.roster is not None:
            raise IdentityRequired(pointer.series)
        if refusal := self._access.plain_refusal():
            raise IdentityRequired(pointer.series, refusal)

    def _send(self, pointer: Pointer, update: Update, options: dict[str, Any]) -> Uploaded:
        # Imported here, because it loads numpy.
        from gradsharding._site.federation.transfers.compared import send_compared

        base = {} if self._downloaded is None else self._downloaded.tensors(pointer)
        if not base:
            return self._delivery.send_selected(pointer, update, None, options)
        return send_compared(self._delivery, pointer, update, base, options, self._setup)
