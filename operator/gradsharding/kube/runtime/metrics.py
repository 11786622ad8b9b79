"""Prometheus metrics, documented in docs/reference/metrics.md."""

import collections
from collections.abc import Iterable
from functools import partial

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import CounterMetricFamily
from prometheus_client.registry import Collector

from gradsharding._coordinator.rounds.report import RESPONDED
from gradsharding._coordinator.rounds.state.outcome import Attempt
from gradsharding._shared.store.wire.requests import LAGGED_REQUESTS


class _LaggedRequests(Collector):
    def collect(self) -> list[CounterMetricFamily]:
        description = "Requests that the operator repeated because their connection lagged."
        name = "gradsharding_lagged_requests"
        return [CounterMetricFamily(name, description, LAGGED_REQUESTS.count)]


class Metrics:
    """One operator's metrics, in a separate registry so that tests can run several operators."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        counter = partial(Counter, registry=self.registry)
        gauge = partial(Gauge, registry=self.registry)
        histogram = partial(Histogram, registry=self.registry)
        self.rounds = counter(
            "gradsharding_rounds",
            "Finished rounds, by reason and method.",
            ["succeeded", "reason", "method"],
        )
        self.running = gauge("gradsharding_rounds_running", "Unfinished rounds.")
        self.blocked_by_silence = gauge(
            "gradsharding_rounds_blocked_by_silence",
            "Rounds that silent sites keep waiting past a deadline.",
        )
        self._blocked = gauge(
            "gradsharding_blocked",
            "Rounds, series and operators that cannot proceed, by reason.",
            ["kind", "reason"],
        )
        self._blocked_labels: set[tuple[str, str]] = set()
        self.series = gauge("gradsharding_series_running", "Unfinished series.")
        self.series_rounds = counter(
            "gradsharding_series_rounds", "Finished rounds of series, by outcome.", ["outcome"]
        )
        self.shard_seconds = histogram(
            "gradsharding_shard_seconds",
            "Duration in seconds of invocations that responded.",
            ["platform", "method"],
            buckets=(0.25, 0.5, 1, 2, 5, 10, 30, 60, 120, 300, 900),
        )
        self.bytes_read = counter("gradsharding_read_bytes", "Bytes read by reducers.")
        self.repeated_requests = counter(
            "gradsharding_reducer_repeated_requests",
            "Store requests that reducers repeated, because they failed or lagged.",
        )
        self.registry.register(_LaggedRequests())
        self.retries = counter(
            "gradsharding_retries", "Invocations without a usable result, by cause.", ["cause"]
        )
        self.active = gauge("gradsharding_invocations_active", "Invocations in flight.")
        self.queued = gauge(
            "gradsharding_reconciliations_queued", "Reconciliations that wait for their turn."
        )
        self.store_errors = counter(
            "gradsharding_store_errors", "Reconciliations interrupted by a store error.", ["kind"]
        )
        self.passes = histogram(
            "gradsharding_pass_seconds",
            "Duration in seconds of one reconciliation of a round.",
            buckets=(0.01, 0.05, 0.1, 0.25, 0.5, 1, 2, 5, 10),
        )

    def set_blocked(self, blocked: Iterable[tuple[str, str]]) -> None:
        """Record the kind and reason of everything that is blocked."""
        counts = collections.Counter(blocked)
        # A reason that has ended stays at 0, so that the alert can tell a repair from a restart.
        self._blocked_labels.update(counts)
        for labels in self._blocked_labels:
            self._blocked.labels(*labels).set(counts[labels])

    def attempts(self, new: Iterable[Attempt], method: str) -> None:
        """Record the invocations that ended since the last reconciliation."""
        for attempt in new:
            if attempt.outcome in RESPONDED:
                self.shard_seconds.labels(attempt.platform, method).observe(
                    max(0.0, attempt.finished - attempt.started)
                )
                self.bytes_read.inc(attempt.bytes_read)
                self.repeated_requests.inc(attempt.retries)
            else:
                self.retries.labels(attempt.outcome).inc()
