"""The interface through which a round's model reaches a path, and an update reaches the store."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from gradsharding._site.federation.state_folder import StateFolder, state_folder
from gradsharding._site.transport.connection.url_access import UrlAccess

if TYPE_CHECKING:
    import os
    from collections.abc import Callable
    from pathlib import Path

    from gradsharding._site.federation.access.base import SeriesAccess
    from gradsharding._site.federation.assignment import Assignment
    from gradsharding._site.federation.last_wait import LastWait
    from gradsharding._site.federation.participation import RoundCounts
    from gradsharding._site.transport.connection.waiting import Pause, Tell
    from gradsharding._site.transport.download import Downloaded
    from gradsharding._site.transport.objects.sending import Uploaded
    from gradsharding._site.transport.sources.content import Update
    from gradsharding.api.pointer import Model, Pointer

    StepProgress = Callable[[str, int, int], object]
    """Receives the name of a step, the bytes that are done, and the total."""


@dataclass(frozen=True, slots=True)
class TransferSetup:
    """What every transfer of a site works with.

    Attributes:
        access: Reads the pointer, and stores updates.
        participation: Records each upload.
        last_wait: Receives messages.
        state_dir: The parent of the state folder, or None for the user's cache folder.
        shares_metrics: Whether a site of a secure series may send metrics, which are not masked.
        step_progress: Receives the progress of encoding, patching and masking.
        checksums: For a sample of each update so far, that of the same values of its model.
    """

    access: SeriesAccess
    participation: RoundCounts
    last_wait: LastWait
    state_dir: Path | None
    shares_metrics: bool
    step_progress: StepProgress

    def state_folder(self) -> StateFolder:
        """Choose the site's state folder. The pointer must have been read."""
        store = self.access.store
        # The host tells apart the state of series with equal keys.
        url = getattr(store, "origin", "")
        if isinstance(store, UrlAccess):
            url = store.urls.reads[0].url
        identity = (store.bucket, self.access.pointer_key, self.access.client)
        return state_folder(self.state_dir, urlsplit(url).netloc, identity)


class Transfer(ABC):
    """One way to take part in rounds. ``options`` are those of ``download`` and ``upload``."""

    @abstractmethod
    def suits(self, pointer: Pointer) -> bool:
        """Check whether the site should keep using this transfer for a pointer."""

    def observe(self, pointer: Pointer) -> None:  # noqa: B027 (a plain transfer has no state)
        """Bring the local state in line with a pointer that was just read."""

    @abstractmethod
    def enter(self, pointer: Pointer, until: float) -> Pointer | Pause:
        """Return the pointer to train for if a collecting round needs the site, or else why not."""

    @abstractmethod
    def follow(self, pointer: Pointer) -> Pointer | None:
        """Return the pointer to train for after the download of a newer round's model.

        None keeps the earlier round.
        """

    @abstractmethod
    def download(
        self, pointer: Pointer, path: str | os.PathLike[str], tell: Tell, options: dict[str, Any]
    ) -> Downloaded:
        """Write the pointer's model, which must exist, to ``path``."""

    @abstractmethod
    def download_best(
        self, pointer: Pointer, model: Model, path: str | os.PathLike[str], options: dict[str, Any]
    ) -> Downloaded:
        """Write the pointer's best model to ``path``, without any effect on the current round."""

    def describe(self, assignment: Assignment) -> Assignment:
        """Add what only the transfer knows to the current round's assignment."""
        return assignment

    @abstractmethod
    def upload(
        self, pointer: Pointer, assignment: Assignment, update: Update, options: dict[str, Any]
    ) -> Uploaded:
        """Store an update for the pointer's round. Raises TooLate if it could not count."""

    @abstractmethod
    def sit_out(self, pointer: Pointer) -> None:
        """Tell the pointer's round not to wait for this site."""

    @abstractmethod
    def may_send_metrics(self, pointer: Pointer) -> bool:
        """Check whether the site's metrics and evaluations may leave it."""

    def leave(self) -> None:  # noqa: B027 (only a secure round can be left)
        """Drop out of the current round, from any thread."""

    def close(self) -> None:  # noqa: B027 (a plain transfer has no state)
        """Stop any thread, and remove the files that the site no longer needs."""
