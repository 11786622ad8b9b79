"""Operator intervals and timeouts."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

Sleep = Callable[[float], Awaitable[None]]
"""The signature of ``asyncio.sleep``; tests inject an instant version."""


@dataclass(frozen=True, slots=True)
class OperatorTiming:
    """Intervals and timeouts of one operator, in seconds."""

    error_retry: float = 5.0
    """Initial retry delay after a Secret, endpoint or store error."""

    error_retry_max: float = 30.0
    """Maximum retry delay while the same error persists."""

    outage: float = 0.5
    """Interval at which a slow reconciliation checks whether its store is unreachable."""

    chain: float = 1.0
    """Time for which one reconciliation may chain steps that need no delay."""

    wait: float = 2.0
    """Maximum wait for invocations before control returns to Kopf."""

    write_retry: float = 0.5
    """Delay before retrying a status write that hit a conflict."""

    counters: float = 5.0
    """Minimum interval between status writes that change only counters."""

    clean_up: float = 30.0
    """Timeout for cleaning up a deleted round."""

    sweep: float = 60.0
    """Interval between sweeps."""

    secret_check: float = 10.0
    """Interval at which a waiting round or series adopts its Secrets as they were last read."""

    secret_age: float = 40.0
    """Age from which that check reads a Secret again. Reconciliations always read it."""

    late_retry: float = 300.0
    """Delay before retrying a failed check for late writes."""

    late_timeout: float = 30.0
    """Timeout of one check for late writes."""

    gauge: float = 2.0
    """Interval between gauge updates."""

    lag: float = 1.0
    """Interval between measurements of event loop lag."""

    request: float = 10.0
    """Timeout of one Kubernetes API request."""

    poll: float = 15.0
    """Interval between checks of the Kubernetes API and Kopf's tasks."""

    reconcile_age: float = 60.0
    """Time without reconciliation, while the API is usable, after which Kopf is restarted."""

    ending: float = 10.0
    """Time that Kopf gets to end its watches before they are cancelled again."""

    flag: float = 0.02
    """Poll interval for a stop flag that may belong to another thread."""
