"""Time the arrival of a round's updates, and store each member's values when it commits."""

import logging
import math

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding._coordinator.rounds.rules.context import Context
from gradsharding._shared.documents.keys import prefix_of
from gradsharding._shared.documents.site_values import (
    NORM,
    SECONDS,
    SITES_SUFFIX,
    Values,
    site_values_json,
)
from gradsharding.errors import StoreError
from gradsharding.formats.names import member_of

_log = logging.getLogger(__name__)


class SiteRecord:
    """What one process knows about each member of a round. Not thread-safe."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._arrivals: dict[tuple[str, str], float | None] | None = None
        """The seconds until each update was listed, by key and ETag. None before any listing."""

    def note_listing(self, collected: Collected, started: float) -> None:
        """Time the new updates. The store cannot: AWS dates a multipart upload from its start."""
        seconds: float | None = round(max(0.0, self._context.clock() - started), 1)
        if self._arrivals is None:
            self._arrivals = {}
            seconds = None  # they may have arrived long before this process started
        for accepted in collected.accepted:
            self._arrivals.setdefault((accepted.update.key, accepted.update.etag), seconds)

    def store(self, plan: Plan, model_etag: str) -> None:
        """Write the record, if the round has one. It only informs, so a failure is merely logged."""
        is_in_series = self._context.timing.expects_updates
        if not is_in_series or not plan.allows_site_record:
            return
        key = plan.output_key + SITES_SUFFIX
        try:
            if values := self._values(plan):
                self._context.output.put(key, site_values_json(model_etag, values))
        except StoreError as error:
            _log.warning("reports will lack each member's metrics in %s: %s", key, error)

    def _values(self, plan: Plan) -> Values:
        own_prefix = self._context.spec.updates.prefix
        arrivals = self._arrivals or {}
        values: dict[str, dict[str, float]] = {}
        for update in plan.participants:
            prefix = prefix_of(update.key, plan.prefixes, own_prefix)
            own = dict(update.metrics)
            seconds = arrivals.get((update.key, update.etag))
            # The training of a late update began before this round.
            if seconds is not None and prefix == own_prefix:
                own[SECONDS] = seconds
            if update.squared_norm is not None and math.isfinite(update.squared_norm):
                own[NORM] = math.sqrt(update.squared_norm)
            for name, value in own.items():
                values.setdefault(name, {})[member_of(update.key, prefix)] = value
        return values
