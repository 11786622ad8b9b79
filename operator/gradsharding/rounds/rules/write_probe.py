"""Find out whether a round's updates are missing because the store takes none.

A waiting round only reads, and a nearly full store still takes small writes. So the round writes
a part of an upload that it then aborts, which leaves no object or version behind.

Healthy rounds wait too, so the periodic probes are small. Only before the round gives up on a site
does it write as much as a site sends at once.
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
_SMALL_BYTES = 1 << 20
_MAX_BYTES = 64 << 20
"""A site's usual four parts in flight."""

_MAX_SECONDS = 4.0
"""Limits the large probe on a slow uplink, where it would delay the round and look like a hang."""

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
        self._closing = inf

    @property
    def is_due(self) -> bool:
        """Whether to call ``check``. It stays true until a probe passes."""
        return self._context.clock() >= self._due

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
        self._closing = step.until - _LEAD_SECONDS
        self._due = min(periodic, self._closing) if self._passed_at < self._closing else periodic
        left = max(0.0, periodic - now)
        return replace(step, delay=min(step.delay, left))

    def check(self, collected: Collected | None) -> None:
        """Probe the store. Raises StoreNotWritable or StoreUnreachable."""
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
            seconds = self._write(min(update_bytes, _SMALL_BYTES))
            bytes_in_time = int(_SMALL_BYTES * _MAX_SECONDS / seconds) if seconds else _MAX_BYTES
            size = min(update_bytes, bytes_in_time, _MAX_BYTES)
            if size > _SMALL_BYTES and self._context.clock() >= self._closing:
                self._write(size)
        except WriteFailed:
            raise
        except StoreUnreachable:
            # This process's own link may be too slow for its gateway, which must not hold the round.
            self._write(1)

    def _write(self, size: int) -> float:
        """Write and discard a part, and return the seconds that the part took."""
        context = self._context
        bucket = context.updates
        key = context.keys.output  # the round's cleanup aborts any upload that is left there
        if bucket.name != context.output.name:
            key = f"{context.spec.updates.prefix}.write-check"
        upload = bucket.create_upload(key)
        try:
            begun = context.clock()
            bucket.put_part(key, upload, 1, bytes(size))
            return context.clock() - begun
        finally:
            with suppress(StoreError):
                bucket.abort_upload(key, upload)
