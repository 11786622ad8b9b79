"""Follow the edits of a running series' resource file."""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.series.edits import (
    check_edit,
    lowers_quorum,
    needs_new_connection,
    on_same_connection,
)
from gradsharding._tools.session.resources import Resource, read_text
from gradsharding.api.series import RetentionSpec, SeriesSpec, load_series
from gradsharding.errors import ResourceError

SETTLE_SECONDS = 1.0
"""The time for which an edit must stay unchanged. An editor may remove the file or write only a
part of it for a moment, and a truncated list of members would revoke invitations for good."""


class SeriesFile:
    """Rereads the resource of a running series, unless it is a mapping or a pipe.

    ``notify`` receives what an edit changed, and ``warn`` why it did not take effect.
    """

    def __init__(
        self,
        resource: Resource,
        series: SeriesSpec,
        notify: Callable[[str], None],
        warn: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.series = series
        """The spec that runs, with the edits so far."""
        self._notify = notify
        self._warn = warn
        self._clock = clock
        self._name = "" if isinstance(resource, Mapping) else os.fsdecode(resource)
        # Symbolic links stay unresolved, because a mounted ConfigMap changes by replacing one.
        self._path = Path(self._name).absolute()
        self._is_followed = self._path.is_file()
        self._seen: tuple[str, str] | None = None
        """The text, or else the error, of the last read."""
        self._handled: tuple[str, str] | None = None
        self._seen_since = 0.0
        if self._is_followed:
            self._accept_unchanged_file()

    def _accept_unchanged_file(self) -> None:
        """Spare the series the wait for a file to settle that nobody has edited."""
        with suppress(ResourceError):  # ``reread`` reports it
            text = read_text(self._path)
            if load_series(text, self._name) == self.series:
                self._seen = self._handled = text, ""

    @property
    def is_settled(self) -> bool:
        """Whether the last read found nothing that a later one has to confirm."""
        return self._seen == self._handled

    def reread(self) -> None:
        """Apply an edit that has settled."""
        if not self._is_followed:
            return
        try:
            seen = read_text(self._path), ""
        except ResourceError as error:
            seen = "", str(error)
        if seen != self._seen:
            self._seen = seen
            self._seen_since = self._clock()
        if self.is_settled or self._clock() - self._seen_since < SETTLE_SECONDS:
            return
        text, problem = seen
        if not problem:
            try:
                self._apply(load_series(text, self._name))
            except ResourceError as error:
                problem = str(error)
        self._handled = seen
        if problem:
            self._warn(f"the edit is ignored, and the series continues as before: {problem}")

    def _apply(self, edited: SeriesSpec) -> None:
        """Take over what can change while the series runs. Raises ResourceError."""
        old = self.series
        check_edit(old, edited)
        if edited.pointer != old.pointer:  # other fields may be valid only with the new one
            raise ResourceError(f"{self._name} now has another spec.pointer, which needs a restart")
        new = on_same_connection(old, edited)
        if new != old:
            new.round(new.first_round, None)  # the template may be valid only with the new store
            self.series = new
            self._notify(f"{self._name} changed: {_changes(old, new) or 'the edit applies'}")
        if needs_new_connection(old, edited):
            self._warn(
                f"{self._name} has edits that need a restart: spec.template.store and Secrets "
                "cannot change while the series runs"
            )


def _changes(old: SeriesSpec, new: SeriesSpec) -> str:
    before, after = ({member.name for member in series.members or ()} for series in (old, new))
    changes = [
        f"{verb} {describe_members(sorted(names))}"
        for verb, names in (("added", after - before), ("removed", before - after))
        if names
    ]
    if set(new.evaluators) != set(old.evaluators):
        evaluators = describe_members(sorted(new.evaluators)) if new.evaluators else "none"
        changes.append(f"the evaluators are now {evaluators}")
    if (roster := new.roster) is not None and roster != old.roster:
        changes.append(f"from the next round, sites must pin the roster {roster.fingerprint}")
    if new.rounds != old.rounds:
        changes.append(f"rounds is now {new.rounds}")
    if new.suspend != old.suspend:
        changes.append(f"suspend is now {str(new.suspend).lower()}")
    if new.on_round_failure != old.on_round_failure:
        changes.append(f"onRoundFailure is now {new.on_round_failure}")
    if new.on_silent_members != old.on_silent_members:
        changes.append(f"onSilentMembers is now {new.on_silent_members or 'unset'}")
    old_kept = old.retention or RetentionSpec()
    new_kept = new.retention or RetentionSpec()
    if new_kept.rounds != old_kept.rounds:
        changes.append(f"retention.rounds is now {new_kept.rounds or 'unset'}")
    if new_kept.updates != old_kept.updates:
        changes.append(f"retention.updates is now {new_kept.updates or 'unset'}")
    if new.max_request_mib != old.max_request_mib:
        changes.append(f"maxRequestMiB is now {new.max_request_mib or 'unset'}")
    if new.template != old.template:
        changes.append("the new template applies from the next round")
        if lowers_quorum(new, old.round(old.first_round, None)):
            changes.append("the lower quorum also ends a wait for silent members")
    if replace(old, trainer_settings=new.trainer_settings) != old:
        changes.append("the new trainerSettings apply from the next round")
    if new.discarded_rounds != old.discarded_rounds:
        changes.append(f"discardedRounds is now {list(new.discarded_rounds)}")
    if new.best is not None and new.best != old.best:
        ranking = f"best is now the {new.best.mode} of {new.best.metric!r}"
        changes.append(f"{ranking}, and best.patience is {new.best.patience or 'unset'}")
    return "; ".join(changes)
