"""Record the highest round that a site has entered, and the roster that it accepted for it.

A site that entered one round twice could confirm two sets of survivors. So unlike a cache, a
damaged record is an error, and the record is on disk before the round's first message leaves.

The records belong to the key, not to a path: they are next to the file that symbolic links lead to.
Earlier releases kept them next to the link. Records there still count and are kept current, and they
are the only ones if the key's own folder is read-only, as that of a mounted Secret is.
"""

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from gradsharding.errors import ResourceError, StoreRefused
from gradsharding.model_files.filesystem import LockHeld, exclusive_lock, flush_folder, replacing
from gradsharding.secure.roster import Roster


class _Record(NamedTuple):
    round: int
    roster: Roster
    is_confirmed: bool
    """Whether the site confirmed the survivors of the last round that it trained in."""


class Ledger:
    """The folder ``<identity>.state``, with one record per series."""

    def __init__(self, identity: Path) -> None:
        self._own = _folder_of(identity.resolve())
        self._folders = list(dict.fromkeys([self._own, *map(_folder_of, _links(identity))]))

    def enter(self, roster: Roster, number: int, *, trains: bool = True) -> int | None:
        """Record a round. If it is not the highest so far, return that one instead.

        A round in which the site ``trains`` counts as unconfirmed until ``confirm``.

        Raises:
            ResourceError: The record is damaged or cannot be written.
            StoreRefused: Another process is entering a round (code ``Busy``).
        """
        with self._locked(roster) as paths:
            last = self._latest(roster)
            if last is not None and number <= last.round:
                _write(paths, last)  # merges the records of several paths
                return last.round
            is_confirmed = not trains and last is not None and last.is_confirmed
            _write(paths, _Record(number, roster, is_confirmed))
        return None

    def confirm(self, roster: Roster, number: int) -> None:
        """Record that the site has confirmed a round's survivors. A failure only costs a reset."""
        with suppress(ResourceError, StoreRefused), self._locked(roster) as paths:
            last = self._latest(roster)
            if last is not None and last.round == number:
                _write(paths, last._replace(is_confirmed=True))

    def is_confirmed(self, roster: Roster) -> bool:
        """Check whether the site confirmed the last round that it trained in, as ``enter`` raises."""
        with self._locked(roster):
            last = self._latest(roster)
        return last is not None and last.is_confirmed

    def accepted(self, roster: Roster | None, pinned: str) -> Roster | None:
        """Return the recorded roster that is pinned, or else the last one of this series."""
        found = None
        for path in (path for folder in self._folders for path in folder.glob("*.json")):
            with suppress(ResourceError, OSError):
                old = _read(path).roster
                if old.fingerprint == pinned:
                    return old
                if roster is not None and old.id == roster.id:
                    found = old
        return found

    def folder(self) -> Path:
        """Return a folder for other records that belong to the key. Raises OSError."""
        return self._writable_folders()[0]

    def _latest(self, roster: Roster) -> _Record | None:
        paths = (folder / f"{roster.id}.json" for folder in self._folders)
        records = [_read(path) for path in paths if path.exists()]
        # Of two records of one round, the unconfirmed one is the safe choice.
        return max(records, key=lambda entry: (entry.round, not entry.is_confirmed), default=None)

    @contextmanager
    def _locked(self, roster: Roster) -> Iterator[list[Path]]:
        """Lock the series' records, and yield the paths to write."""
        path = self._own / f"{roster.id}.json"
        try:
            with ExitStack() as locks:
                paths = [folder / path.name for folder in self._writable_folders()]
                # A lock of this machine alone would let another machine enter the same round.
                for path in paths:
                    locks.enter_context(exclusive_lock(path.with_suffix(".lock")))
                yield paths
        except LockHeld:
            message = f"Another process is using {path}: run only one client per identity."
            raise StoreRefused(message, "Busy") from None
        except OSError as error:
            raise ResourceError(
                f"cannot record the round in {path} ({error.strerror}): keep the identity in a "
                "writable folder that outlasts restarts"
            ) from None

    def _writable_folders(self) -> list[Path]:
        """Return the first folder that can be written, and the others that exist. Raises OSError."""
        found: list[Path] = []
        for folder in self._folders:
            if not found:
                with suppress(OSError):
                    folder.mkdir(mode=0o700, exist_ok=True)
            if folder.is_dir() and os.access(folder, os.W_OK):
                found.append(folder)
        if not found:
            self._own.mkdir(mode=0o700, exist_ok=True)  # raises the cause, or else the lock does
        return found or [self._own]


def _folder_of(key: Path) -> Path:
    return key.parent.resolve() / f"{key.name}.state"


def _links(path: Path) -> list[Path]:
    """List the symbolic links that lead from a path to its file."""
    links: list[Path] = []
    while path.is_symlink() and path not in links:
        links.append(path)
        path = path.parent / path.readlink()
    return links


def _write(paths: list[Path], record: _Record) -> None:
    document = {
        "round": record.round,
        "roster": record.roster.to_document(),
        "confirmed": record.is_confirmed,
    }
    for path in paths:
        with replacing(path) as file:
            file.write(json.dumps(document).encode())
        flush_folder(path.parent)
        flush_folder(path.parent.parent)


def _read(path: Path) -> _Record:
    with suppress(ValueError, KeyError, TypeError, RecursionError, ResourceError):
        record = json.loads(path.read_bytes())
        if type(record["round"]) is int:
            roster = Roster.from_document(record["roster"])
            return _Record(record["round"], roster, record.get("confirmed") is True)
    raise ResourceError(
        f"{path} is damaged, so the rounds that this site has entered are unknown: create a new "
        "identity with gradsharding keygen, and have the series' owner put its key in the roster"
    )
