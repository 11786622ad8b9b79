"""Let each round's updates prefix feed one output, or another could publish it with less noise.

Timestamps cannot tell whose updates these are, because clients may upload before a series starts.
The record is best effort: the coordinator need not be allowed to write to the updates bucket.
"""

import logging

from gradsharding._coordinator.rounds.results import committed_manifest, read_document
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding._shared.store import Bucket
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ResourceError, StoreRefused
from gradsharding_reducer.task import canonical_json

_log = logging.getLogger("gradsharding.series")

OWNER_SUFFIX = f".owner{SERIES_SUFFIX}"
"""Replaces the prefix's final slash: under the prefix, every round would report an ignored file.
The ending keeps the record from being copied as a config file."""


def claim_prefix(series: SeriesSpec, updates: Bucket, number: int, inherited: str | None) -> None:
    """Record that a round's prefix feeds its output. Raises ResourceError and StoreError."""
    body = canonical_json({"version": 1, "output": _output(series, number)})
    try:
        if inherited:
            updates.put(_key(series, number), body)
        elif updates.put_new(_key(series, number), body):
            return
    except StoreRefused as error:
        _log.debug("series %s: cannot record the owner of a prefix: %s", series.name, error)
    if not inherited:
        check_prefix(series, updates, number)


def check_prefix(series: SeriesSpec, updates: Bucket, number: int) -> None:
    """Raise ResourceError if a round's prefix feeds another output. Raises StoreError."""
    if owner := other_owner(series, updates, number):
        bucket, prefix = series.updates_location(number)
        raise ResourceError(
            f"the updates in {bucket}/{prefix} also feed {owner!r:.200}. If that series is "
            f"obsolete, delete its updates, {bucket}/{_key(series, number)} and the same file of "
            "its other rounds. Otherwise, start from this series' latest or initial model under "
            "another spec.template.updates.prefix"
        )


def inherited_output(
    series: SeriesSpec, updates: Bucket, output: Bucket, number: int, stored: Pointer | None
) -> str | None:
    """Return the output whose announced prefix a round takes over, if any. Raises StoreError."""
    if stored is None or (stored.bucket, stored.prefix) != series.updates_location(number):
        return None
    bucket, _, key = (other_owner(series, updates, number) or "").partition("/")
    # The noise of an output in another bucket cannot be read, and a published one keeps its prefix.
    return key if bucket == output.name and not committed_manifest(output, key) else None


def other_owner(series: SeriesSpec, updates: Bucket, number: int) -> str | None:
    """Return the bucket and key of another output that a round's prefix feeds. Raises StoreError."""
    try:
        owner = (read_document(updates, _key(series, number)) or {}).get("output")
    except StoreRefused as error:
        _log.debug("series %s: cannot read the owner of a prefix: %s", series.name, error)
        return None
    return owner if isinstance(owner, str) and owner != _output(series, number) else None


def _key(series: SeriesSpec, number: int) -> str:
    return series.updates_location(number)[1].removesuffix("/") + OWNER_SUFFIX


def _output(series: SeriesSpec, number: int) -> str:
    return f"{series.template['output']['bucket']}/{series.output_key(number)}"
