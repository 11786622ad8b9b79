"""Follow the edits of a running series' resource file."""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from gradsharding.api.series import CANNOT_CHANGE, BestSpec, SeriesSpec, load_series
from gradsharding.errors import ResourceError, StoreError
from gradsharding.rounds.collection.membership import describe_members
from gradsharding.sdk.session.resources import Resource, read_text

SETTLE_SECONDS = 1.0
"""The time for which an edit must stay unchanged. An editor may remove the file or write only a
part of it for a moment, and a truncated list of members would revoke invitations for good."""


class SeriesFile:
    """Rereads the fields that can change while a series runs, unless it is a mapping or a pipe.

    A secure series' threshold, range and model digest follow the file too, as its roster does.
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
        self.check_discards: Callable[[SeriesSpec], None] = lambda _series: None
        """Set by a runner. Raises ResourceError for entries that it cannot apply, and StoreError."""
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

    def reread(self, started: int) -> None:
        """Apply an edit that has settled. ``started`` is the number of the latest round."""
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
                self._apply(load_series(text, self._name), started)
            except ResourceError as error:
                problem = str(error)
            except StoreError:
                return  # the next call checks the edit again
        self._handled = seen
        if problem:
            self._warn(f"the edit is ignored, and the series continues as before: {problem}")

    def _apply(self, edited: SeriesSpec, started: int) -> None:
        """Take over what can change while the series runs. Raises ResourceError and StoreError."""
        old = self.series
        if (edited.name, edited.pointer) != (old.name, old.pointer):
            raise ResourceError(f"{self._name} now has another series name or pointer")
        if (edited.secure and edited.secure.id) != (old.secure and old.secure.id):
            raise ResourceError(f"{self._name}: spec.secureAggregation.id {CANNOT_CHANGE}")
        new = replace(
            old,
            rounds=edited.rounds,
            suspend=edited.suspend,
            trainer_settings=edited.trainer_settings,
            discarded_rounds=edited.discarded_rounds,
            best=_with_patience(old.best, edited.best),
            secure=edited.secure,
        )
        if old.members is not None and edited.members is not None:
            new = replace(new, members=edited.members)
        if new.last_round < started:
            raise ResourceError(
                f"{self._name}: spec.rounds must be at least {started - new.first_round + 1}, "
                f"because round {started} has started; got {new.rounds}"
            )
        # The members may be valid only together with another edit, such as that of the method.
        new.round(new.first_round, None)
        if new.discarded_rounds != old.discarded_rounds:
            self.check_discards(new)
        if new != old:
            self.series = new
        if changes := _changes(old, new):
            self._notify(f"{self._name} changed: {changes}")
        if new != edited or not new.secrets.matches(edited.secrets):
            self._warn(
                f"{self._name} has edits that need a restart: only rounds, suspend, "
                "trainerSettings, discardedRounds, best.patience and the entries of members can "
                "change while the series runs"
            )


def _with_patience(old: BestSpec | None, edited: BestSpec | None) -> BestSpec | None:
    """Take over the patience, unless it was meant for another ranking than the one that runs."""
    if old is None:
        return None
    if edited is None:
        return replace(old, patience=None)
    is_same_ranking = (edited.metric, edited.mode) == (old.metric, old.mode)
    return edited if is_same_ranking else old


def _changes(old: SeriesSpec, new: SeriesSpec) -> str:
    before, after = ({member.name for member in series.members or ()} for series in (old, new))
    changes = [
        f"{verb} {describe_members(sorted(names))}"
        for verb, names in (("added", after - before), ("removed", before - after))
        if names
    ]
    if (roster := new.roster) is not None and roster != old.roster:
        changes.append(f"from the next round, sites must pin the roster {roster.fingerprint}")
    if new.rounds != old.rounds:
        changes.append(f"rounds is now {new.rounds}")
    if new.suspend != old.suspend:
        changes.append(f"suspend is now {str(new.suspend).lower()}")
    if new.trainer_settings != old.trainer_settings:
        changes.append("the new trainerSettings apply from the next round")
    if new.discarded_rounds != old.discarded_rounds:
        changes.append(f"discardedRounds is now {list(new.discarded_rounds)}")
    if new.best is not None and new.best != old.best:
        changes.append(f"best.patience is now {new.best.patience or 'unset'}")
    return "; ".join(changes)
