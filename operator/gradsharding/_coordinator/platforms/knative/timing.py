"""Intervals and timeouts of the Knative platform."""

from dataclasses import dataclass

from gradsharding.api.platforms import KNATIVE


@dataclass(frozen=True, slots=True)
class KnativeTiming:
    """Intervals and timeouts in seconds, shared by all rounds of an operator."""

    ready: float = 60.0
    """Time to wait for a Service's address before the round retries, and for a pod before the
    round reports that it is blocked although Kubernetes gives no cause."""

    batch: float = 2.0
    """Interval between writes of a Service that many rounds use. It is shorter for fewer rounds."""

    oom_report: float = 10.0
    """Time that the kubelet may take to report OOMKilled after a 502."""

    stale_routing: float = 10.0
    """Time for which routers may still send requests to a pod deleted after a kill."""

    inspection: float = 2.5
    """Interval between inspections of a function while invocations wait or run."""

    cold_start: float = 7.0
    """Duration of a normal cold start, during which a wait without a cause is not reported."""

    retry: float = 60.0
    """Time after which a blocked function is replaced, to reset Kubernetes' backoff."""

    kubelet: float = 20.0
    """Time for a kubelet to acknowledge a scheduled pod, which it does before pulling images."""

    connect: float = 10.0
    """Connection timeout, after which the request is retried."""

    wake: float = 10.0
    """Time for which the request that wakes a function waits for a pod."""

    idle_check: float = 15.0
    """Interval at which opening rounds check that their Service exists. Waking always checks."""

    startup: float = KNATIVE.capabilities.startup_seconds
    """Time that an invocation may wait for its pod, in addition to the function's timeout."""

    margin: float = 10.0
    """Extra time before an invocation is abandoned."""

    disk_retry: float = 300.0
    """Pause after which pods with broken disks are replaced again, although none has worked."""
