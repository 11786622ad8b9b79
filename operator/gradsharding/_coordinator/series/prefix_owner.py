"""Record which output each round's updates prefix feeds, to notice a series that shares it.

Timestamps cannot tell whose updates these are, because clients may upload before a series starts.
The record is best effort: the coordinator need not be allowed to write to the updates bucket.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from gradsharding._coordinator.rounds.results import read_document
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding.errors import ModelWarning, StoreRefused
from gradsharding.errors.reason import WarningCode
from gradsharding_reducer.task import canonical_json

if TYPE_CHECKING:
    from gradsharding._shared.store import Bucket
    from gradsharding.api.series import SeriesSpec

_log = logging.getLogger("gradsharding.series")

OWNER_SUFFIX = f".owner{SERIES_SUFFIX}"
"""Replaces the prefix's final slash: under the prefix, every round would report an ignored file.
The ending keeps the record from being copied as a config file."""


class PrefixOwners:
    """The records of one series' prefixes. The first writer wins. Methods may raise StoreError."""

    def __init__(self, series: SeriesSpec, updates: Bucket) -> None:
        self._series = series
        self._updates = updates
        self.warnings: tuple[ModelWarning, ...] = ()
        """Names the first shared prefix that was found."""

    def claim(self, number: int) -> None:
        """Record that a round's prefix feeds its output, or warn if it feeds another one."""
        body = canonical_json({"version": 1, "output": self._output(number)})
        try:
            if self._updates.put_new(self._key(number), body):
                return
        except StoreRefused as error:
            _log.debug(
                "series %s: cannot record the owner of a prefix: %s", self._series.name, error
            )
        self.is_shared(number)

    def other_owner(self, number: int) -> str | None:
        """Return the bucket and key of another output that a round's prefix feeds."""
        try:
            owner = (read_document(self._updates, self._key(number)) or {}).get("output")
        except StoreRefused as error:
            _log.debug("series %s: cannot read the owner of a prefix: %s", self._series.name, error)
            return None
        return owner if isinstance(owner, str) and owner != self._output(number) else None

    def is_shared(self, number: int) -> bool:
        """Return whether a round's prefix feeds another output, and warn if it does."""
        owner = self.other_owner(number)
        if owner is None:
            return False
        key = self._key(number)
        bucket, prefix = self._series.updates_location(number)
        message = (
            f"the updates in {bucket}/{prefix} also feed {owner!r:.200}, so this series may "
            "aggregate another series' updates, and retention keeps them. Give each series its own "
            "spec.template.updates.prefix. If the other series is obsolete, delete its updates, "
            f"{bucket}/{key} and the same file of its other rounds"
        )
        self.warnings = self.warnings or (ModelWarning(WarningCode.PREFIX_SHARED, message),)
        return True

    def _key(self, number: int) -> str:
        return self._series.updates_location(number)[1].removesuffix("/") + OWNER_SUFFIX

    def _output(self, number: int) -> str:
        return f"{self._series.template['output']['bucket']}/{self._series.output_key(number)}"
