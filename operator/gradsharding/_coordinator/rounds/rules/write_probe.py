"""Find out whether a round's updates are missing because the store takes none.

A waiting round only reads, and a nearly full store still takes small writes. So the round writes
a part of an upload that it then aborts, which leaves no object or version behind.

Healthy rounds wait too, so the periodic probes are small. Only before the round gives up on a site
does it write as much as a site sends at once.
"""

from dataclasses import replace
from math import inf

from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding._coordinator.rounds.rules.context import Context
from gradsharding._coordinator.rounds.rules.probe_uploads import ProbeUploads
from gradsharding._coordinator.rounds.state.step import Step
from gradsharding._shared.store.wire.error_mapping import WriteFailed
from gradsharding.errors import StoreError, StoreNotWritable, StoreRefused, StoreUnreachable
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.blocker import Blocker
from gradsharding_reducer.task import stored_bytes

_PROBES_PER_DEADLINE = 4
_MIN_INTERVAL_SECONDS = 10.0
_MESSAGE_BYTES = 1 << 10
_SMALL_BYTES = 1 << 20
_MAX_BYTES = 64 << 20
"""A site's usual four parts in flight."""

_MAX_SECONDS = 4.0
"""Limits the large probe on a slow uplink, where it would delay the round and look like a hang."""

_LEAD_SECONDS = 1.0
"""A reconciliation that starts this close to the end of a wait may turn out to close it."""

_RETRY_SECONDS = 60.0
"""The time in which a waiting site notices a repair and uploads: twice its longest pause."""

_F32_BYTES = 4


class WriteProbe:
    """Tests the store a few times while a round waits for sites, and before it stops waiting."""

    def __init__(self, context: Context) -> None:
        self._context = context
        deadline_seconds = context.spec.updates.deadline_seconds
        self._interval = max(deadline_seconds / _PROBES_PER_DEADLINE, _MIN_INTERVAL_SECONDS)
        self._created = context.monotonic()
        self._passed_at = self._created
        self._due = inf
        self._closing = inf
        """The Unix time from which a probe is the last one before the wait ends."""
        self._needs_last_probe = False
        self._blocker: Blocker | None = None
        # Not the output's own key: a round cannot finish before it has aborted the uploads there.
        key = f"{context.keys.folder}write-check"
        self._output = ProbeUploads(context.output, key, context.monotonic)
        if context.updates.name != context.output.name:
            key = f"{context.spec.updates.prefix}.write-check"
        self._updates = ProbeUploads(context.updates, key, context.monotonic)

    @property
    def is_due(self) -> bool:
        """Whether to call ``check``. It stays true until a probe passes or is tolerated."""
        if self._needs_last_probe and self._context.clock() >= self._closing:
            return True
        return self._context.monotonic() >= self._due

    @property
    def has_schedule(self) -> bool:
        """False until this process has seen the round wait, or has called ``schedule_last``."""
        return self._closing < inf

    @property
    def unnoticed_seconds(self) -> float:
        """The time that the sites may have lost before a probe failed."""
        return max(self._interval, _RETRY_SECONDS)

    def follow(self, step: Step) -> Step:
        """Schedule the next probe, and return the waiting ``step`` with a delay that meets it."""
        assert step.until is not None
        now = self._context.monotonic()
        # A round can outlast many deadlines, and then probes less often.
        age = self._passed_at - self._created
        self._due = self._passed_at + max(self._interval, age / _PROBES_PER_DEADLINE)
        self._closing = step.until - _LEAD_SECONDS
        closes_in = self._closing - self._context.clock()
        self._needs_last_probe = self._passed_at < now + closes_in
        left = max(0.0, self._due - now)
        return replace(step, delay=min(step.delay, left), blocker=step.blocker or self._blocker)

    def schedule_last(self, until: float) -> None:
        """Make the last probe due for a wait that had ended before this process saw the round."""
        self._closing = until - _LEAD_SECONDS
        self._needs_last_probe = True

    def check(self, collected: Collected | None, *, expects_updates: bool) -> None:
        """Probe the store. Raises StoreNotWritable or StoreUnreachable."""
        try:
            self._updates.abort_earlier()
            size = self._update_bytes(collected) if expects_updates else _MESSAGE_BYTES
            self._probe(self._updates, size)
        except StoreNotWritable:
            raise
        except StoreRefused:
            pass  # this process's permissions, or its gateway's limits, say nothing about the sites
        self._blocker = None
        self._schedule_next()

    def output_has_room(self, collected: Collected) -> bool:
        """Return whether the output's bucket takes a write of the size that ``check`` tries."""
        try:
            self._output.abort_earlier()
            self._probe(self._output, self._update_bytes(collected))
        except StoreNotWritable, StoreUnreachable:
            return False
        except StoreRefused:
            pass  # it says nothing about the functions
        return True

    def tolerate(self, error: StoreError) -> None:
        """Only report the error of ``check``, because the round can close without more updates."""
        is_refused = isinstance(error, StoreRefused)
        reason = Reason.STORE_DENIED if is_refused else Reason.STORE_UNREACHABLE
        cause = str(error).removesuffix(".")
        message = f"{cause}. The round has its quorum, and closes after at most one more deadline"
        self._blocker = Blocker(reason, message)
        self._schedule_next()

    def _schedule_next(self) -> None:
        self._passed_at = self._context.monotonic()
        self._due = inf
        self._needs_last_probe = False

    def _update_bytes(self, collected: Collected | None) -> int:
        """Estimate an update's size. Too high an estimate would stop a round that has room."""
        spec = self._context.spec
        sizes = [entry.update.size for entry in collected.accepted] if collected else []
        model = spec.aggregation.base or spec.updates.model
        if model is None or (stored := self._context.output.stat(model.key)) is None:
            return min(sizes, default=1)
        if not sizes and spec.output.patch is not None:
            return stored_bytes(spec.output.patch.lower(), stored.size // _F32_BYTES)
        return min([stored.size, *sizes])

    def _probe(self, uploads: ProbeUploads, update_bytes: int) -> None:
        try:
            seconds = uploads.write(min(update_bytes, _SMALL_BYTES))
            bytes_in_time = int(_SMALL_BYTES * _MAX_SECONDS / seconds) if seconds else _MAX_BYTES
            size = min(update_bytes, bytes_in_time, _MAX_BYTES)
            if size > _SMALL_BYTES and self._context.clock() >= self._closing:
                uploads.write(size)
        except WriteFailed:
            raise
        except StoreUnreachable:
            # This process's own link may be too slow for its gateway, which must not hold the round.
            uploads.write(1)
