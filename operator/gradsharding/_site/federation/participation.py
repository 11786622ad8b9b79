"""Track whether the rounds of a series used a client's updates."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._site.federation.lineage import Lineage, ModelVersion
from gradsharding._site.transport.objects.manifest import ManifestCache
from gradsharding.api.pointer import SeriesState

if TYPE_CHECKING:
    from gradsharding._shared.documents.manifest import Manifest
    from gradsharding._site.transport.connection.access import Access
    from gradsharding.api.pointer import Model, Pointer

UNREADABLE_ETAG = "there"
"""Placeholder for the ETag of an update that this client uploaded but may not read."""

_MAX_GUESSES = 4
_UNKNOWN_SITES = 100
_WENT_BACK = "the series went back to an earlier model"


class SentUpdate(NamedTuple):
    """A stored update: the pointer of the round that it was trained for, and its ETag."""

    pointer: Pointer
    etag: str


class RoundCounts:
    """Counts of the rounds that ended since a client first read the pointer.

    Attributes:
        rounds: Rounds that ended. With sampling, only those that it saw sample this client.
        used: Rounds that aggregated this client's update.
        left_out: Rounds that received an update but did not use it.
        unknown: Rounds that received an update, but whose manifest is unreadable or inconclusive.
        sat_out_round: The round of the client's last notice, unless it has uploaded since.
        attempted_round: The last round that may have stored the site's update without confirming it.
        refused: The last upload, with its MD5 if known, if its key was already taken.
    """

    def __init__(self, client: str, manifests: ManifestCache | None = None) -> None:
        self.rounds = self.used = self.left_out = self.unknown = 0
        self.sat_out_round: int | None = None
        self.attempted_round: int | None = None
        self.refused: SentUpdate | None = None
        self._client = client
        self._manifests = manifests or ManifestCache()
        self._contributors = 0
        self._open_round: int | None = None
        self._open_sample: tuple[str, ...] | None = None
        self._pending: SentUpdate | None = None
        self._checked_model: Model | None = None
        """The last model whose manifests were searched for a pending late update."""

    @property
    def pending(self) -> SentUpdate | None:
        """The last update, if it may still be used, as of the last ``observe``."""
        return self._pending

    @property
    def pending_round(self) -> int | None:
        """The round of an update that may still be used, as of the last ``observe``."""
        return None if self._pending is None else self._pending.pointer.round

    @property
    def was_dropped(self) -> bool:
        """Whether the last upload found its key taken, and not by an attempt to store itself."""
        return self.refused is not None and self.refused.pointer.round != self.attempted_round

    def estimate_sites(self, pointer: Pointer) -> int:
        """Estimate how many sites take part in a round. The pointer does not count members."""
        named = len(pointer.roster.names) if pointer.roster else pointer.max_count or 0
        return max(pointer.min_count, max(named, self._contributors) or _UNKNOWN_SITES)

    def record_upload(self, pointer: Pointer, etag: str = "") -> None:
        """Record that the pointer's round has an update from this client."""
        self._pending = SentUpdate(pointer, etag)
        self._checked_model = pointer.model
        self.sat_out_round = None

    def record_notice(self, pointer: Pointer) -> None:
        """Record that this client sits the pointer's round out, so that no update is pending."""
        self._pending = None
        self.sat_out_round = pointer.round

    def record_rejection(self) -> None:
        """Record that a later round has rejected the pending update, so that it is not awaited."""
        self._pending = None
        self.left_out += self._is_counting

    def observe(self, pointer: Pointer, store: Access) -> str | None:
        """Count the rounds that have ended, and return why an update was not used, if so.

        Raises:
            StoreError: A manifest could not be requested. The call can be repeated.
        """
        open_round = pointer.round + (pointer.state is SeriesState.FINISHED)
        pending = self._pending
        message = None
        if pending is not None and (sent := pending.pointer).round != open_round:
            if sent.round > open_round:
                self._pending = None
            elif sent.max_staleness is None:
                message = self._settle(sent, pointer, store)
                self._pending = None
            else:
                message = self._settle_late(pending, pointer, store)
        if self._open_round is not None:
            ended = max(0, open_round - self._open_round)
            if ended and self._open_sample is not None:
                ended = int(self._client in self._open_sample)
            self.rounds += ended
        if pointer.state is not SeriesState.FAILED:  # it names no sample, but its round is open
            self._open_sample = pointer.sample
        self._open_round = open_round
        return message

    def _settle_late(self, update: SentUpdate, pointer: Pointer, store: Access) -> str | None:
        """Settle an update that later rounds may use, unless one of them still can."""
        sent = update.pointer
        number = update.pointer.round
        name = f"{sent.prefix}{self._client}"
        is_used = False
        reason = None
        has_restarted = pointer.has_restarted_since(number)
        if sent.model is not None and pointer.model not in (None, self._checked_model):
            start = ModelVersion(sent.model.key, sent.model.etag)
            steps = [*Lineage(store, pointer.model, self._manifests).back_to(start)]
            manifests = [step[1] for step in reversed(steps) if step is not None]
            if manifests:
                self._count_contributors(manifests[-1])
            is_used, reason = _late_outcome(manifests, self._client, sent.prefix)
            if None in steps and not is_used and reason is None and not has_restarted:
                # Training on is safe: a round uses only one of a member's eligible updates.
                self._pending = None
                self.unknown += self._is_counting
                return None
            self._checked_model = pointer.model
        if not is_used and reason is None:
            last = number + (sent.max_staleness or 0)
            if has_restarted:
                reason = _WENT_BACK
            elif update.etag in pointer.unusable:
                reason = "a round that failed could not use it"
            elif pointer.state is SeriesState.FINISHED:
                reason = "the series finished first"
            elif pointer.round > last:
                reason = f"it expired after round {last}"
            else:
                return None
        self._pending = None
        if is_used:
            self._count_use(number, manifests)
            return None
        self.left_out += self._is_counting
        return not_included(name, str(reason))

    def _count_use(self, number: int, manifests: list[Manifest]) -> None:
        """Count a round that used the site's key, which may have held an earlier upload."""
        refused = self.refused
        etags = (used.etag for manifest in manifests for used in manifest.participants)
        if refused is None or refused.pointer.round != number or refused.etag in etags:
            self.used += self._is_counting
        elif self.was_dropped:
            self.left_out += self._is_counting
        else:  # a multipart upload has no MD5 to compare, and not every store's ETags are MD5s
            self.unknown += self._is_counting

    def _count_contributors(self, manifest: Manifest) -> None:
        self._contributors = manifest.update_count

    @property
    def _is_counting(self) -> bool:
        """False for the rounds that ended before a restarted client first read the pointer."""
        return self._open_round is not None

    def _settle(self, sent: Pointer, pointer: Pointer, store: Access) -> str | None:
        from gradsharding.formats.names import name_of  # loads numpy

        name = f"{sent.prefix}{self._client}"
        model = pointer.model
        has_restarted = pointer.has_restarted_since(sent.round)
        if model is None or model == sent.model:
            self.left_out += 1
            return not_included(name, _WENT_BACK if has_restarted else f"round {sent.round} failed")
        manifest = _manifest_of(sent, model, store.other(model.bucket), self._manifests)
        if manifest is None and has_restarted:
            self.left_out += 1
            return not_included(name, _WENT_BACK)
        if manifest is None:
            self.unknown += 1
            return None
        self._count_contributors(manifest)
        if any(name_of(participant.key) == name for participant in manifest.participants):
            self._count_use(sent.round, [manifest])
            return None
        self.left_out += 1
        for entry in manifest.left_out:
            if name_of(entry.key) == name:
                return not_included(entry.key, entry.reason)
        return not_included(name, f"it arrived after round {sent.round} had closed")


def not_included(key: str, reason: str) -> str:
    """Format the message for an update that a round did not use."""
    return f"the model does not include the update {key}: {reason}"


def _late_outcome(manifests: list[Manifest], client: str, prefix: str) -> tuple[bool, str | None]:
    """Return whether these rounds used the update under ``prefix``, or else why none ever will."""
    from gradsharding.formats.names import is_of, name_of  # loads numpy

    name = f"{prefix}{client}"
    for manifest in manifests:
        for used in manifest.participants:
            if name_of(used.key) == name:
                return True, None
            if is_of(client, used.key, prefix):
                return False, f"{used.key} was used instead"
        for entry in manifest.left_out:
            if name_of(entry.key) == name and entry.unusable_etag:
                return False, entry.reason
    return False, None


def _manifest_of(
    sent: Pointer, model: Model, store: Access, manifests: ManifestCache
) -> Manifest | None:
    """Find the manifest of the round that ``sent`` describes, given that or a later output.

    The output keys of a series differ only in the round number. The keys of the participants
    identify a manifest's round.
    """
    key = model.key
    numbers = list(re.finditer("[0-9]+", key))[-_MAX_GUESSES:]
    guesses = (f"{key[: match.start()]}{sent.round}{key[match.end() :]}" for match in numbers)
    for candidate in dict.fromkeys([key, *guesses, re.sub("[0-9]+", str(sent.round), key)]):
        manifest = manifests.read(store, candidate)
        if manifest and any(
            participant.key.startswith(sent.prefix) for participant in manifest.participants
        ):
            return manifest
    return None
