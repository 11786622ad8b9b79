"""Decide when the operator checks that a series' members are shielded from each other."""

import logging
import math
from collections.abc import Callable

from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, StoreError
from gradsharding.store import Bucket
from gradsharding.threads import in_thread

log = logging.getLogger(__name__)

CheckShielding = Callable[[Bucket, str], tuple[ModelWarning, ...]]
"""Checks a bucket with test objects in a folder. Raises StoreError."""

RETRY_SECONDS = 600.0


class ShieldingCheck:
    """Checks each connection and key once. Only a check that did not pass is repeated."""

    def __init__(self, check: CheckShielding, monotonic: Callable[[], float]) -> None:
        self.warnings: tuple[ModelWarning, ...] = ()
        self._check = check
        self._monotonic = monotonic
        self._checked: tuple[Bucket, int] | None = None
        self._due = 0.0

    async def run_if_due(self, series: SeriesSpec, output: Bucket, rotations: int) -> None:
        """Update ``warnings``. ``rotations`` counts the changes of the bucket's keys."""
        if (output, rotations) == self._checked and self._monotonic() < self._due:
            return
        self._checked = (output, rotations)
        self._due = self._monotonic() + RETRY_SECONDS
        folder = f"{series.output_key(series.first_round)}.doctor/"
        try:
            self.warnings = await in_thread(lambda: self._check(output, folder))
        except StoreError as error:  # the series itself reports a store that stays unusable
            log.info("series %s: cannot check that members are shielded: %s", series.name, error)
            return
        if not self.warnings:
            self._due = math.inf

    def forget(self) -> None:
        """Drop the result, because the operator no longer invites any member."""
        self.warnings = ()
        self._checked = None
