"""Find out whether a round's updates are missing because the store takes none.

A waiting round only reads, and a nearly full store still takes small writes. So a round that has
waited for long writes as much as a site sends at once. It writes a part of an upload that it
then aborts, which leaves no object or version behind.
"""

from contextlib import suppress
from dataclasses import replace
from math import inf

from gradsharding.errors import StoreError, StoreNotWritable, StoreRefused, StoreUnreachable
from gradsharding.rounds.collection.collected import Collected
from gradsharding.rounds.rules.context import Context
from gradsharding.rounds.state.step import Step
from gradsharding.store.wire.error_mapping import WriteFailed

_PROBES_PER_DEADLINE = 4
_MIN_INTERVAL_SECONDS = 10.0
_MAX_BYTES = 64 << 20
"""A site's usual four parts in flight. Those that a store has taken stay there."""

_LEAD_SECONDS = 1.0
"""A reconciliation that starts this close to the end of a wait may turn out to close it."""

_RETRY_SECONDS = 60.0
"""The time in which a waiting site notices a repair and uploads: twice its longest pause."""


class WriteProbe:
    """Tests the store a few times while a round waits for sites, and before it stops waiting."""

    def __init__(self, context: Context) -> None:
        self._context = context
        deadline_seconds = context.spec.updates.deadline_seconds
        self._interval = max(deadline_seconds / _PROBES_PER_DEADLINE, _MIN_INTERVAL_SECONDS)
        self._created = context.clock()
        self._passed_at = self._created
        self._due = inf

    @property
    def unnoticed_seconds(self) -> float:
        """The time that the sites may have lost before a probe failed."""
        return max(self._interval, _RETRY_SECONDS)

    def follow(self, step: Step) -> Step:
        """Schedule the next probe, and return the waiting ``step`` with a delay that meets it."""
        assert step.until is not None
        now = self._context.clock()
        self._passed_at = min(self._passed_at, now)  # the clock may have stepped back
        # A round can outlast many deadlines, and then probes less often.
        age = self._passed_at - self._created
        periodic = self._passed_at + max(self._interval, age / _PROBES_PER_DEADLINE)
        closing = step.until - _LEAD_SECONDS
        self._due = min(periodic, closing) if self._passed_at < closing else periodic
        left = max(0.0, periodic - now)
        return replace(step, delay=min(step.delay, left))

    def check(self, collected: Collected | None) -> None:
        """Probe if that is due. Raises StoreNotWritable or StoreUnreachable until one passes."""
        if self._context.clock() < self._due:
            return
        try:
            self._probe(self._update_bytes(collected))
        except StoreNotWritable:
            raise
        except StoreRefused:
            pass  # this process's permissions, or its gateway's limits, say nothing about the sites
        self._passed_at = self._context.clock()
        self._due = inf

    def _update_bytes(self, collected: Collected | None) -> int:
        """Estimate an update's size by the model, which the round has to write in any case."""
        spec = self._context.spec
        model = spec.aggregation.base or spec.updates.model
        if model is not None and (stored := self._context.output.stat(model.key)):
            return stored.size
        accepted = collected.accepted if collected else ()
        return min((entry.update.size for entry in accepted), default=1)

    def _probe(self, update_bytes: int) -> None:
        try:
            self._write(min(update_bytes, _MAX_BYTES))
        except WriteFailed:
            raise
        except StoreUnreachable:
            # This process's own link may be too slow for its gateway, which must not hold the round.
            self._write(1)

    def _write(self, size: int) -> None:
        context = self._context
        bucket = context.updates
        key = context.keys.output  # the round's cleanup aborts any upload that is left there
        if bucket.name != context.output.name:
            key = f"{context.spec.updates.prefix}.write-check"
        upload = bucket.create_upload(key)
        try:
            bucket.put_part(key, upload, 1, bytes(size))
        finally:
            with suppress(StoreError):
                bucket.abort_upload(key, upload)
