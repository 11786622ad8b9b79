"""Keep the views that invited members read in place of manifests: see ``rounds/views.py``."""

import hashlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from gradsharding._coordinator.members.documents import concurrently
from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.rounds.views import ANYONE, Views, view_key
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX, VIEWS_SUFFIX
from gradsharding._shared.documents.urls import ObjectLocation
from gradsharding._shared.parallel import read_both
from gradsharding._shared.store import Bucket
from gradsharding.api.series import SeriesSpec


@dataclass(slots=True)
class _Round:
    views: Views
    etags: dict[str, str]
    """The views that were stored already, by key."""
    current: set[str] = field(default_factory=set)
    """The members whose stored view is known to be right."""

    def reader_for(self, member: str) -> str:
        """Name the view that a member reads."""
        return member if self.views.has_update_of(member) else ANYONE


class MemberViews:
    """Reads each manifest once. Every method may raise StoreError."""

    def __init__(self, series: SeriesSpec, output: Bucket) -> None:
        self._series = series
        self._output = output
        self._rounds: dict[str, _Round | None] = {}

    def forget(self, model: str) -> None:
        """Read a model's manifest again, because a round that runs again writes another."""
        self._rounds.pop(model, None)

    def load(self, reads: Iterable[ObjectLocation]) -> None:
        """Read the manifests among these objects."""
        concurrently(self._load, [model for model in _models(reads) if model not in self._rounds])

    def keys_for(self, member: str, reads: Collection[ObjectLocation]) -> dict[str, str]:
        """Return the key of the member's view, for the key of each manifest among these objects."""
        keys = {}
        for model in _models(reads):
            found = self._rounds[model] if model in self._rounds else self._load(model)
            reader = ANYONE if found is None else found.reader_for(member)
            keys[model + MANIFEST_SUFFIX] = view_key(model, reader)
        return keys

    def store(self, members: Collection[str]) -> None:
        """Write the views that these members lack. Those without an update share one."""
        missing = [
            (model, found, reader)
            for model, found in list(self._rounds.items())
            if found is not None
            for reader in sorted({found.reader_for(member) for member in members} - found.current)
        ]
        concurrently(lambda view: self._store(*view), missing, self._output)

    def prune(self, reads: Iterable[ObjectLocation]) -> None:
        """Delete the members' own views of all other manifests, or there would be millions."""
        for model in sorted(self._rounds.keys() - set(_models(reads))):
            found = self._rounds[model]
            if found is not None and (members := sorted(found.current - {ANYONE})):
                self._output.delete([view_key(model, member) for member in members])
            del self._rounds[model]

    def _load(self, model: str) -> _Round | None:
        manifest, etags = read_both(
            lambda: committed_manifest(self._output, model),
            lambda: {info.key: info.etag for info in self._output.list(model + VIEWS_SUFFIX)},
        )
        number = self._series.round_of(model)
        prefix = None if number is None else self._series.updates_location(number)[1]
        found = None if manifest is None else _Round(Views(manifest, prefix), etags)
        self._rounds[model] = found
        return found

    def _store(self, model: str, found: _Round, member: str) -> None:
        key = view_key(model, member)
        body = found.views.to_json(member)
        if found.etags.get(key) != hashlib.md5(body, usedforsecurity=False).hexdigest():
            self._output.put(key, body)
        found.current.add(member)


def _models(reads: Iterable[ObjectLocation]) -> list[str]:
    keys = sorted(read.key for read in reads)
    return [key.removesuffix(MANIFEST_SUFFIX) for key in keys if key.endswith(MANIFEST_SUFFIX)]
