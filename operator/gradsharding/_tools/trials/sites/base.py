"""What the two ways to run sites have in common."""

import json
from collections.abc import Iterator
from threading import Event
from typing import Protocol

from gradsharding._tools.running.series_loop import ServeSites
from gradsharding._tools.session.inviter import Inviter
from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.watching.watcher import Snapshot


class Sites(Protocol):
    """The running sites of a trial. ``serve`` is None if they follow the pointer by themselves."""

    serve: ServeSites | None

    def poll(self) -> bool:
        """Note which sites have exited, and return whether the trial needs to wait for none."""

    def follow(self, snapshot: Snapshot) -> None:
        """Act on a snapshot that was read after ``poll``. Raises TrialFailed."""

    def wait(self, event: Event, seconds: float) -> bool:
        """Like ``event.wait``, but sites may use the thread meanwhile. Raises TrialFailed."""

    def new_warnings(self) -> Iterator[tuple[str, str]]:
        """Yield the name of a site and its warning, for those since the last call."""

    def failure(self, name: str, what: str) -> TrialFailed:
        """Return an error that leads the user to a site's log."""


def invite(folder: TrialFolder, inviter: Inviter, name: str) -> None:
    """Issue a new invitation, because an invitation expires while no trial runs."""
    site = folder.site(name)
    site.folder.mkdir(parents=True, exist_ok=True)
    document = inviter.invite(name).to_document()
    site.invitation.touch(mode=0o600)
    site.invitation.write_text(json.dumps(document))
