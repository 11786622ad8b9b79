"""Decide when the operator checks that a series' members are shielded from each other."""

import logging
import math
from collections.abc import Callable, Mapping
from typing import Any

from gradsharding._coordinator.members.shielding import check_folder
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.checks.shielding import Shielding
from gradsharding._shared.threads import in_thread
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import StoreError

log = logging.getLogger(__name__)

CheckShielding = Callable[[Bucket, str, str | None], Shielding]
"""Checks a bucket with test objects in a folder, also at the sites' address. Raises StoreError."""

RETRY_SECONDS = 600.0
INSECURE = "gradsharding.dev/insecure"


def accepts_insecure_store(body: Mapping[str, Any]) -> bool:
    """Check whether a series has the annotation that stands for ``invite --insecure``."""
    return (body["metadata"].get("annotations") or {}).get(INSECURE) == "true"


class ShieldingCheck:
    """Checks each connection and key once. Only a check that did not pass is repeated.

    ``site_endpoint`` returns the sites' address, if the operator may send requests there.
    """

    def __init__(
        self,
        check: CheckShielding,
        monotonic: Callable[[], float],
        site_endpoint: Callable[[RoundSpec], str | None],
    ) -> None:
        self.result = Shielding()
        self._site_endpoint = site_endpoint
        self._check = check
        self._monotonic = monotonic
        self._checked: tuple[Bucket, int] | None = None
        self._due = 0.0

    @property
    def was_tried(self) -> bool:
        """Whether a check has been attempted."""
        return self._checked is not None

    def refusal(self, endpoint: str) -> str:
        """Say why no member may get its first invitation for this address, if so."""
        fault = self.result.fault(endpoint)
        return fault and f"{fault}. To accept that, annotate the series with {INSECURE}=true"

    async def run_if_due(self, series: SeriesSpec, output: Bucket, rotations: int) -> None:
        """Update ``result``. ``rotations`` counts the changes of the bucket's keys."""
        if (output, rotations) == self._checked and self._monotonic() < self._due:
            return
        self._checked = (output, rotations)
        self._due = self._monotonic() + RETRY_SECONDS
        try:
            self.result = await in_thread(lambda: self.run(series, output))
        except StoreError as error:  # the series itself reports a store that stays unusable
            log.info("series %s: cannot check that members are shielded: %s", series.name, error)
            return
        if not self.result.problem:
            self._due = math.inf

    def run(self, series: SeriesSpec, output: Bucket) -> Shielding:
        """Check at once, and leave ``result`` alone. It blocks, and raises StoreError."""
        endpoint = self._site_endpoint(series.round(series.first_round, None))
        return self._check(output, check_folder(series), endpoint)

    def forget(self) -> None:
        """Drop the result, because the operator no longer invites any member."""
        self.result = Shielding()
        self._checked = None
