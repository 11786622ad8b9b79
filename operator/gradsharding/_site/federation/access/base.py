"""The interface through which a site reads the pointer and stores its updates."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from gradsharding._shared.documents.withheld import own_withheld_key, parse_withheld, withheld_key
from gradsharding._shared.store.wire.absence import Doubt
from gradsharding._shared.store.wire.gateway_limits import UploadLimits
from gradsharding._site.federation.deadline import DeadlineEstimate
from gradsharding._site.federation.errors import TooLate
from gradsharding._site.federation.same_start import follows_repeated_round, has_other_model
from gradsharding._site.transport.connection.operations import IgnoreDenied, read_if_exists
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding._site.transport.objects.manifest import ManifestCache
from gradsharding.api.pointer import MAX_BYTES, Pointer

if TYPE_CHECKING:
    from collections.abc import Callable

    from gradsharding._shared.documents.invitation import Receipt, UnscoredModel
    from gradsharding._shared.store.wire.response import Response
    from gradsharding._site.federation.last_wait import LastWait
    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.objects.sending import Uploaded


class SeriesAccess:
    """Access with the bucket's credentials. Subclasses add what presigned URLs need.

    Attributes:
        store: The pointer's bucket, as of the last read.
        pointer_key: The pointer's key, as of the last read.
        client: The name of the site's updates.
        identity: Names the site and its series in local records. The coordinator cannot change it.
        estimate: The store's clock and the duration of transfers, for the trainer's deadline.
        manifests: The manifests that were read since the pointer last changed.
    """

    def __init__(self, store: Access, pointer_key: str, client: str, last_wait: LastWait) -> None:
        self.store = store
        self.pointer_key = pointer_key
        self.client = client
        self.identity: tuple[str, ...] = (
            getattr(store, "origin", ""),
            store.bucket,
            pointer_key,
            client,
        )
        limits = store.upload_limits or UploadLimits()
        self.estimate = DeadlineEstimate(lambda: limits.relearning_seconds)
        self.manifests = ManifestCache()
        self._last_wait = last_wait
        self._cached: Response | None = None
        """The last response that carried a valid pointer."""
        self._doubt = Doubt("the pointer")
        self._withheld: dict[str, tuple[str, ...]] = {}
        """The ETags that the last pointer withheld, by the name of their list."""

    def read_pointer(self, until: float = inf) -> Pointer | None:
        """Read the pointer, or return None before the series starts.

        A pointer that has vanished is read again for a while. If ``until`` passes before its absence
        is certain, the last one is returned. No retry starts after ``until``.

        Raises ResourceError and StoreError.
        """
        key = self.pointer_key
        action = f"read the pointer {key!r}"
        read = partial(
            read_if_exists,
            self.store,
            key,
            action,
            limit=MAX_BYTES + 1,
            until=until,
            subject=key,
            cached=self._cached,
        )
        while True:
            sent = time.time()
            if (response := read()) is not None:
                self._doubt.record_presence()
                self.estimate.observe_clock(response, sent, time.time())
                return self._accept(response)
            if self._cached is None or self._doubt.confirms_absence(self.store.absence_policy):
                return None
            if not self._doubt.pause(self.store.retry_policy, until):
                return self._accept(self._cached)

    def _accept(self, response: Response) -> Pointer:
        """Parse a pointer, and keep the response for the next read."""
        pointer = Pointer.from_json(response.body, f"{self.store.bucket}/{self.pointer_key}")
        if self._cached is None or response.body != self._cached.body:
            self.manifests.clear()
        if response.status == 200:  # a 304 may lack the ETag
            self._cached = response
        if pointer.withheld is not None:
            pointer = replace(pointer, unusable=self._read_withheld(pointer.withheld))
        if pointer.evaluators and not (pointer.trainers_score or self.is_evaluator(pointer)):
            return replace(pointer, evaluation=None)
        return pointer

    def _read_withheld(self, name: str) -> tuple[str, ...]:
        etags = self._withheld.get(name)
        if etags is None:
            own = own_withheld_key(self.pointer_key, self.client)
            key = withheld_key(self.pointer_key, name) if self.store.can_sign else own
            response = None
            with IgnoreDenied():
                response = read_if_exists(self.store, key, f"read {key!r}", limit=MAX_BYTES)
            etags = () if response is None else parse_withheld(response.body)
            self._withheld = {name: etags}
        return etags

    def is_evaluator(self, pointer: Pointer) -> bool:
        """Check whether the pointer names the site as one that only scores."""
        return self.client in (pointer.evaluators or ())

    def backlog(self) -> tuple[UnscoredModel, ...]:
        """Return the earlier models that the runner asks this evaluator to score, oldest first."""
        return ()

    def scores_due(self, model_key: str) -> int | None:  # noqa: ARG002
        """Return when the runner stops waiting for this evaluator's scores of a model, if it says."""
        return None

    def check_membership(self, until: float) -> None:
        """Raise MemberRemoved if the site's access was revoked, without reading the pointer."""

    def covers(self, pointer: Pointer) -> bool:  # noqa: ARG002
        """Check whether the site can already reach the model and the update of this pointer."""
        return True

    def plain_refusal(self) -> str | None:
        """Explain why the site sends nothing unmasked, if it has recorded a pinned roster."""
        return self.store.plain_refusal() if isinstance(self.store, UrlAccess) else None

    def receipt(self, number: int) -> Receipt | None:  # noqa: ARG002
        """Return what the runner last said about the site's update for a round, if anything."""
        return None

    def refresh_urls(self, until: float) -> None:
        """Reread the access document, if the site has one. Any thread may call this."""

    def status_keys(self) -> dict[str, str]:
        """Return the bucket of each status notice that the site may write, by key, in round order."""
        return {}

    def require_open(self, pointer: Pointer) -> Pointer:
        """Return the latest pointer of this pointer's round, if an update can still count.

        Raises TooLate.
        """
        latest = self.read_pointer()
        if latest is not None and has_other_model(pointer, latest):
            raise TooLate(
                f"round {pointer.round} has opened again on another model: wait for it, download "
                "that model and train again"
            )
        if latest is not None and latest.accepts(pointer.round):
            if latest.collects(pointer.round):
                return latest
            if not follows_repeated_round(pointer, latest, self.store, self.manifests):
                return pointer
        where = "the series was deleted"
        if latest is not None:
            where = f"round {latest.round} is {latest.state}"
        raise TooLate(
            f"round {pointer.round} no longer accepts updates ({where}): wait for the next round"
        )

    def explain_refusal(self, pointer: Pointer) -> None:
        """Raise TooLate if the store has refused an upload because its round has closed."""

    def store_update(
        self,
        pointer: Pointer,
        send: Callable[[Access], Uploaded],
        *,
        replaces: bool,  # noqa: ARG002
    ) -> Uploaded | None:
        """Run ``send`` on the bucket of the round's updates.

        Returns None if the runner confirms that an update is stored, or if a secure round's list of
        survivors will decide that. With ``replaces``, an unusable update does not count.
        """
        return send(self.store.other(pointer.bucket))

    def close(self) -> None:
        """Stop whatever the constructor started."""
