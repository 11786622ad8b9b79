"""Track the round that a site is in, with its transfer and its assignment."""

from __future__ import annotations

import os
import weakref
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding._shared.documents.status_notice import SiteState
from gradsharding._site.federation.assignment import Assignment, assignment_for
from gradsharding._site.federation.going_back import RestartRecord
from gradsharding._site.federation.rejections import is_about_notice, rejection_of
from gradsharding._site.federation.status_sender import StatusSender
from gradsharding._site.federation.transfers.choice import choose_transfer
from gradsharding.api.pointer import Pointer

if TYPE_CHECKING:
    from gradsharding._site.federation.loop.polling import PointerReader
    from gradsharding._site.federation.secure.pinned_site import PinnedSite
    from gradsharding._site.federation.transfers.base import Transfer, TransferSetup


class CurrentRound:
    """The round to which a site's next upload applies.

    Attributes:
        pointer: The pointer with which the site entered it, or None before the first round.
        assignment: Its description for the trainer.
        transfer: Decides what travels, as of the last ``transfer_for``.
        status: Sends the site's status notices.
    """

    def __init__(
        self, setup: TransferSetup, reader: PointerReader, pinned: PinnedSite | None
    ) -> None:
        self._setup = setup
        self._access = setup.access
        self._participation = setup.participation
        self._reader = reader
        self.pointer: Pointer | None = None
        self.assignment: Assignment | None = None
        self.transfer = choose_transfer(setup, None, pinned)
        self.status = StatusSender(setup.access, is_secure=pinned is not None)
        weakref.finalize(self, self.status.cancel)  # a program may drop its Federation unclosed
        self._restart = RestartRecord(setup.access.identity, setup.state_dir)

    @property
    def deadline(self) -> float | None:
        """When to finish training, as a time of ``time.time``."""
        if self.pointer is None:
            return None
        return self._access.estimate.for_round(self.pointer.deadline)

    @property
    def rejection(self) -> str | None:
        """Why the round does not accept the site's stored update, if that is known."""
        if self.pointer is None:
            return None
        cause = rejection_of(self.pointer.round, self._access, self._participation)
        if cause is None or is_about_notice(cause):
            return None
        return cause

    def transfer_for(self, pointer: Pointer) -> Transfer:
        """Return the transfer, after replacing one that does not suit the pointer."""
        if not self.transfer.suits(pointer):
            self.transfer.close()
            self.transfer = choose_transfer(self._setup, pointer)
        return self.transfer

    def begin(self, pointer: Pointer) -> None:
        """Make a pointer's round the current one. A repeated ``wait`` keeps the downloaded files."""
        previous = self.pointer
        self.pointer = pointer
        self._reader.begin_training()
        self.status.announce(pointer, SiteState.STARTED)
        assignment = replace(
            assignment_for(pointer),
            deadline=self.deadline,
            reset_state=self._restart.needs_reset(pointer),
        )
        if self.assignment is not None and _has_same_model(previous, pointer):
            files = self.assignment
            assignment = replace(assignment, model=files.model, config_folder=files.config_folder)
        self.assignment = self.transfer.describe(assignment)

    def add_files(
        self, pointer: Pointer, model: Path, config_folder: str | os.PathLike[str] | None
    ) -> None:
        """Add a pointer's downloaded files to the assignment, if the round starts from them."""
        if self.assignment is not None and _has_same_model(self.pointer, pointer):
            with_files = replace(
                self.assignment,
                deadline=self.deadline,
                model=model.absolute(),
                config_folder=None if config_folder is None else Path(config_folder).absolute(),
            )
            self.assignment = self.transfer.describe(with_files)

    def record_training(self, pointer: Pointer) -> None:
        """Note that the trainer has run, so that it resets its state only once after going back."""
        self._restart.record_training(pointer)


def _has_same_model(earlier: Pointer | None, later: Pointer) -> bool:
    """Check whether two pointers are of one round, which starts from one model."""
    return earlier is not None and (earlier.round, earlier.model) == (later.round, later.model)
