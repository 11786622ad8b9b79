"""Decide whether a connection lags, so that its request is better repeated on a new one.

This is the rule for reducers, sites and coordinators alike. It has no clock and no I/O:
``watchdog`` tells it what each socket has moved.

A transfer *keeps pace* while it moves at an eighth of the usual rate, and its *lag* is the time
since it last did. Silence is therefore lag too. Everything else here keeps a slow link or an
overloaded store from being mistaken for one bad connection.
"""

import re
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf

SAMPLE_SECONDS = 0.25

MAX_REPEATS = 3
"""After that many cuts, only the timeouts end a request."""

SMALL_BYTES = 64 << 10
"""Latency decides how long a smaller request takes, so it has no rate and only its silence counts."""

_PATIENCE_SECONDS = 2.0
"""AWS advises repeating a small request after this time."""

_DOUBTFUL_PATIENCE_SECONDS = 2 * _PATIENCE_SECONDS
"""For a cut that is costly, or whose cause may be a pause of the whole store."""

_PATIENCE_GROWTH = 3
"""Patience is multiplied by this for each repeat, and is this multiple of a lag that has passed."""

_SLOWDOWN = 8

_REDO_SHARE = 0.5
"""An upload starts again after a cut, so it first gets this share of the time to redo its bytes."""

_PROBE_SECONDS = 40.0
"""With nothing to compare, a transfer that needs longer gets one cut. On a link that is just this
slow, that wastes at most 5% of its time."""

_WASTE_SHARE = 0.05
"""The share of all bytes that such cuts may repeat. Any other cut is costly beyond it."""

_EARLY_SHARE = 1 / 8
"""A lone upload that slows down cannot tell whether its link did. If so, a repeat is just as slow,
so only this share of the upload is put at risk."""

_TRICKLE_RATE = 64 << 10
"""Bytes per second. A fast link rarely falls below this, so the connection is the likelier cause."""

_DEAD_SECONDS = 10.0
"""Congestion does not lose all packets of one connection for this long, while new ones open."""

_WINDOW_SAMPLES = 7
_REMEMBERED_RATES = 4
_REMEMBERED_LAGS = 32


def range_length(headers: Mapping[str, str]) -> int:
    """Return the number of bytes that a request's Range header asks for, or 0 if that is unknown."""
    match = re.fullmatch(r"bytes=([0-9]+)-([0-9]+)", headers.get("Range", ""))
    return int(match[2]) - int(match[1]) + 1 if match else 0


@dataclass(eq=False, slots=True)
class Transfer:
    """One attempt at a request. Its time passes only while the caller waits for it.

    Attributes:
        size: The length of the body to send or receive, or 0 if that is unknown.
        is_upload: Whether that body is sent.
        repeats: The earlier attempts of this request that were cut.
        is_catching_up: Whether it kept pace when last observed, even if its lag has yet to end.
        longest_lag: The longest lag that has passed without a cut.
        steady_rate: Its rate when it last kept pace, if it has done so for a while.
        pace: The lowest rate that is no lag, or None if that must be computed again.
        silence: The time since it last moved a byte.
        outage: The part of that silence after which new connections were still failing.
        is_lost: Its packets go unacknowledged, although a new connection has reached the peer.
    """

    size: int
    is_upload: bool
    repeats: int
    seconds: float = 0.0
    moved: int = 0
    lag: float = 0.0
    moved_in_lag: int = 0
    silence_in_lag: float = 0.0
    is_catching_up: bool = False
    longest_lag: float = 0.0
    steady_rate: float | None = None
    pace: float | None = None
    silence: float = 0.0
    outage: float = 0.0
    is_lost: bool = False
    samples: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=_WINDOW_SAMPLES))

    @property
    def is_large(self) -> bool:
        return self.size > SMALL_BYTES

    @property
    def is_large_upload(self) -> bool:
        return self.is_upload and self.is_large

    @property
    def lost_by_cut(self) -> int:
        """The bytes that a cut would waste, unless negligible. A download resumes at its offset."""
        return self.moved if self.is_large_upload and self.moved > SMALL_BYTES else 0

    def advance(self, seconds: float, moved: int) -> None:
        self.seconds += seconds
        self.moved += moved
        self.lag += seconds
        self.moved_in_lag += moved
        if moved:
            self.silence = 0.0
            self.outage = 0.0
            self.is_lost = False
        else:
            self.silence += seconds
            self.silence_in_lag += seconds
        # The first sample comes late, because buffers on the way take the first bytes at once.
        sampled_at = self.samples[-1][0] if self.samples else 0.0
        if self.seconds - sampled_at >= SAMPLE_SECONDS:
            self.samples.append((self.seconds, self.moved))
            self.pace = None

    def current_rate(self) -> float | None:
        """Return the bytes per second of the last samples, or None if they are too few."""
        if len(self.samples) < 3:
            return None
        since, moved_before = self.samples[0]
        return (self.moved - moved_before) / (self.seconds - since)

    def record_probe(self, *, is_link_up: bool) -> None:
        """Record whether a new connection reaches the peer, which acknowledges nothing on this one."""
        self.is_lost = is_link_up
        if not is_link_up:
            self.outage = self.silence

    def clear_lag(self) -> None:
        self.lag = 0.0
        self.moved_in_lag = 0
        self.silence_in_lag = 0.0


class LagRule:
    """Judges the transfers to one store by each other and by recent ones. Not thread-safe."""

    def __init__(self) -> None:
        self._running: set[Transfer] = set()
        # By direction, since links are asymmetric, and a store responds to an upload only once it
        # has stored it. Polls must not displace what the last uploads have shown.
        self._rates = {upload: deque[float](maxlen=_REMEMBERED_RATES) for upload in (False, True)}
        self._lags = {upload: deque[float](maxlen=_REMEMBERED_LAGS) for upload in (False, True)}
        self._completed_bytes = 0
        self._wasted_bytes = 0

    def begin(self, size: int, *, is_upload: bool, repeats: int = 0) -> Transfer:
        """Register an attempt. The arguments are those of ``Transfer``."""
        transfer = Transfer(size, is_upload, repeats)
        self._running.add(transfer)
        return transfer

    def observe(self, transfer: Transfer, seconds: float, moved: int, *, is_our_turn: bool) -> None:
        """Record the bytes that a transfer has moved in some more seconds.

        ``is_our_turn`` means that the connection was waiting for this process, which is no lag.
        """
        if moved and transfer.outage >= _PATIENCE_SECONDS:
            # TCP starts slowly after an outage, and cannot make up for the lost time.
            transfer.longest_lag = max(transfer.longest_lag, transfer.lag)
            transfer.clear_lag()
        transfer.advance(seconds, moved)
        if is_our_turn:
            transfer.clear_lag()
            return
        # Once per sample, since it looks at every sibling, and hundreds of streams report each block.
        if transfer.pace is None:
            transfer.pace = self._pace(transfer)
        transfer.is_catching_up = moved > transfer.pace * seconds
        if moved and transfer.moved_in_lag >= transfer.pace * transfer.lag:
            transfer.longest_lag = max(transfer.longest_lag, transfer.lag)
            transfer.steady_rate = transfer.current_rate()
            transfer.clear_lag()

    def should_cut(self, transfer: Transfer) -> bool:
        """Check whether a transfer has lagged for so long that a repeat should replace it."""
        if transfer.repeats >= MAX_REPEATS or transfer.lag < _PATIENCE_SECONDS:
            return False
        if transfer.is_catching_up:
            return False
        # TCP doubles its pauses, so a sound connection can stay silent for twice the outage.
        if transfer.outage and transfer.silence < 2 * transfer.outage + _PATIENCE_SECONDS:
            return False
        if transfer.is_lost and transfer.silence >= _DEAD_SECONDS:
            return True
        patience = max(
            _DOUBTFUL_PATIENCE_SECONDS if self._is_doubtful(transfer) else _PATIENCE_SECONDS,
            _PATIENCE_GROWTH * self._longest_harmless_lag(transfer),
            _REDO_SHARE * self._redo_seconds(transfer),
        )
        return bool(transfer.lag >= patience * _PATIENCE_GROWTH**transfer.repeats)

    def end(self, transfer: Transfer, *, is_complete: bool) -> None:
        """Learn from an attempt that has ended."""
        self._running.remove(transfer)
        if not is_complete:
            self._wasted_bytes += transfer.lost_by_cut
            return
        self._completed_bytes += transfer.moved
        self._lags[transfer.is_large_upload].append(max(transfer.longest_lag, transfer.lag))
        if transfer.is_large and transfer.moved > SMALL_BYTES and transfer.seconds:
            self._rates[transfer.is_upload].append(transfer.moved / transfer.seconds)

    def _pace(self, transfer: Transfer) -> float:
        """Return the lowest rate that is no lag."""
        if not transfer.is_large:
            return 0.0
        usual = self._usual_rate(transfer)
        remaining = max(0, transfer.size - transfer.moved)
        if usual is not None:
            is_advanced = transfer.lost_by_cut > _EARLY_SHARE * transfer.size
            if is_advanced and not self._sibling_rates(transfer):
                return min(usual / _SLOWDOWN, _TRICKLE_RATE, remaining / _PROBE_SECONDS)
            return usual / _SLOWDOWN
        if not self._may_probe(transfer):
            return 0.0
        # Links are asymmetric, so the other direction can excuse a low rate, but never condemn it.
        opposite = min(self._rates[not transfer.is_upload], default=inf)
        return min(remaining / _PROBE_SECONDS, opposite / _SLOWDOWN)

    def _usual_rate(self, transfer: Transfer) -> float | None:
        """Return the rate that a new connection would probably have, or None if nothing tells."""
        # Siblings come first: if they have slowed down too, the link or the store is the cause.
        rates = self._sibling_rates(transfer)
        if rates:
            return rates[len(rates) // 2]
        # A repeat that is slow again shows that the earlier rates no longer hold.
        if not transfer.repeats and self._rates[transfer.is_upload]:
            return min(self._rates[transfer.is_upload])
        return transfer.steady_rate

    def _sibling_rates(self, transfer: Transfer) -> list[float]:
        return sorted(
            rate
            for other in self._running
            if other is not transfer and other.is_large and other.is_upload == transfer.is_upload
            if (rate := other.current_rate()) is not None
        )

    def _may_probe(self, transfer: Transfer) -> bool:
        return not transfer.repeats and self._is_affordable(transfer)

    def _is_affordable(self, transfer: Transfer) -> bool:
        budget = _WASTE_SHARE * (self._completed_bytes + transfer.size)
        return self._wasted_bytes + transfer.lost_by_cut <= budget

    def _is_doubtful(self, transfer: Transfer) -> bool:
        others = self._running - {transfer}
        # Connections that began to lag at about the same time probably share a cause.
        if any(other.lag >= _PATIENCE_SECONDS / 2 for other in others):
            return True
        is_costly = transfer.lost_by_cut > 0 and not self._is_affordable(transfer)
        # A trickle is no pause. Busy siblings prove nothing, as a paused store's kernel serves them.
        return is_costly and transfer.silence_in_lag >= transfer.lag / 2

    def _redo_seconds(self, transfer: Transfer) -> float:
        """Estimate the time that a repeat needs to get as far as this attempt."""
        if not transfer.lost_by_cut:
            return 0.0
        usual = self._usual_rate(transfer)
        if usual is None and self._may_probe(transfer):
            return 0.0
        # A proxy that buffers whole uploads is silent for as long as it takes to pass them on.
        return transfer.lost_by_cut / usual if usual else inf

    def _longest_harmless_lag(self, transfer: Transfer) -> float:
        """Return the longest lag that comparable transfers have recently got over by themselves."""
        lags = [*self._lags[False]]
        if transfer.is_large_upload:
            lags += self._lags[True]
        lags += [
            other.longest_lag
            for other in self._running
            if transfer.is_large_upload or not other.is_large_upload
        ]
        return max(lags)
