"""Decide from the manifests of earlier rounds which of their updates may still count.

An update for round k is eligible unless a manifest from k onward used an update of its member, or
refused this one. The first rule names the member and not the object, so an update that is uploaded
again after it was used cannot count twice. Manifests are final, so no other record is needed.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from gradsharding._coordinator.rounds.results import committed_manifest, ended_manifest
from gradsharding._shared.store import Bucket
from gradsharding.api.spec import RoundSpec
from gradsharding.formats.names import member_of


class Lateness(NamedTuple):
    """What the updates under one prefix have in common. The fields are those of ``Participant``."""

    origin: int | None = None
    staleness: int = 0
    discount: float = 1.0


@dataclass(frozen=True, slots=True)
class OpenPrefix:
    """A prefix that a round reads, and the members and versions under it that no longer count."""

    prefix: str
    lateness: Lateness
    used: frozenset[str] = frozenset()
    refused: frozenset[tuple[str, str | None]] = frozenset()

    def admits(self, key: str, etag: str) -> bool:
        """Return whether an object under the prefix is eligible."""
        return member_of(key, self.prefix) not in self.used and (key, etag) not in self.refused


def open_prefixes(output: Bucket, spec: RoundSpec) -> Iterator[OpenPrefix]:
    """Yield the prefixes of a round with late updates, newest first. Raises StoreError."""
    window = spec.late_updates
    base = spec.aggregation.base
    assert window is not None
    assert base is not None
    yield OpenPrefix(spec.updates.prefix, Lateness(window.round))
    model: str | None = base.key
    staleness = 0
    used = frozenset[str]()
    refused = frozenset[tuple[str, str | None]]()
    for earlier in reversed(window.rounds):
        manifest = committed_manifest(output, earlier.output_key)
        if manifest is not None and manifest.used_members:
            staleness = staleness + 1
            used = used | manifest.used_members
            model = manifest.base.key if manifest.base else None
        elif earlier.output_key == model or output.stat(earlier.output_key) is not None:
            # The round succeeded, but whose updates it used is unknown. Any up to it may be spent.
            return
        else:
            # What made a skipped round fail would otherwise make the following ones fail too.
            manifest = ended_manifest(output, earlier.output_key)
        if manifest is not None:
            refused |= {(update.key, update.unusable_etag) for update in manifest.left_out}
        lateness = Lateness(earlier.round, staleness, window.discount(staleness))
        yield OpenPrefix(earlier.prefix, lateness, used, refused)
