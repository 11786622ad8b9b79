"""Track whether the Kubernetes API is usable, wait until it is, and log the cause once.

On a fresh installation the operator can start before its CRDs and Role exist, and the API server
can be unreachable or overloaded at any time. Restarting the operator would fix none of these.
"""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum
from math import inf

import aiohttp

from gradsharding.kube.runtime.timing import Sleep

log = logging.getLogger(__name__)

RESPONSE_SECONDS = 45.0
"""Time allowed for a request and the handling of its response; exceeds the request timeout."""

WATCH_LAG_SECONDS = 360.0
"""Time after an outage in which a watch may be dead: its timeout, and the backoff that follows."""

LOG_INTERVAL_SECONDS = 300.0
"""Minimum interval between log lines about the same kind of problem."""


class Kind(Enum):
    """Why the API is unusable. The values are labels of the metric ``gradsharding_blocked``."""

    MISSING_CRD = "CrdMissing"
    FORBIDDEN = "ApiForbidden"
    UNAUTHORIZED = "ApiUnauthorized"
    UNAVAILABLE = "ApiUnavailable"


@dataclass(frozen=True, slots=True)
class ApiProblem:
    """A problem with the Kubernetes API. ``message`` gives the cause and the fix."""

    kind: Kind
    message: str


_KOPF_STATUSES = {"LoginError": 401, "WatchingError": 500}
"""HTTP equivalents of Kopf errors that have no status: a rejected token, and an error event during
a watch. They are matched by name because Kopf does not export both."""


def classify_api_error(error: BaseException, where: str) -> ApiProblem | None:
    """Classify a request error; return None if it does not come from the Kubernetes API.

    Handles errors of both Kopf and the official client through their ``status`` attribute.
    ``where`` describes the watched namespaces.
    """
    status = getattr(error, "status", _KOPF_STATUSES.get(type(error).__name__))
    if isinstance(error, OSError | TimeoutError | aiohttp.ClientError) and not isinstance(
        status, int
    ):
        message = (
            f"the Kubernetes API is unreachable ({type(error).__name__}): check that the API "
            "server is running and that no NetworkPolicy blocks the operator"
        )
        return ApiProblem(Kind.UNAVAILABLE, message)
    if not isinstance(status, int):
        return None
    if status == 404:
        message = (
            "the AggregationRound or AggregationSeries CRD is not installed or not served yet: "
            "run kubectl apply -f crds/, or set crds.enabled in the chart"
        )
        return ApiProblem(Kind.MISSING_CRD, message)
    if status == 403:
        message = (
            "the operator has no permission to list AggregationRounds and AggregationSeries in "
            f"{where}: check that it exists, and bind the chart's Role to the operator's service "
            "account (rbac.create, watchNamespaces)"
        )
        return ApiProblem(Kind.FORBIDDEN, message)
    if status == 401:
        message = (
            "the Kubernetes API rejected the operator's token: "
            "check its service account or KUBECONFIG"
        )
        return ApiProblem(Kind.UNAUTHORIZED, message)
    if status == 429 or status >= 500 or status == 0:
        message = (
            f"the Kubernetes API returned HTTP {status}: check the API server's health and load"
        )
        return ApiProblem(Kind.UNAVAILABLE, message)
    return None


def _is_outage(error: BaseException) -> bool:
    """Whether an error is a failed connection, a timeout or a 5xx, which may have cut a watch.

    A server that denies or throttles a request is up, and may go on doing so forever.
    """
    problem = classify_api_error(error, where="")
    is_throttled = getattr(error, "status", None) == 429
    return problem is not None and problem.kind is Kind.UNAVAILABLE and not is_throttled


@dataclass(frozen=True, slots=True)
class Backoff:
    """Exponential backoff in seconds, capped at ``longest``, with jitter over the upper half."""

    first: float = 0.5
    longest: float = 15.0

    def pause(self, failures: int) -> float:
        """Return the delay after this many consecutive failures (at least 1)."""
        whole = min(self.longest, self.first * 2.0 ** min(failures - 1, 30))
        return whole * random.uniform(0.5, 1.0)  # noqa: S311 - no secret


class Availability:
    """Poll the Kubernetes API and remember its last problem.

    ``check`` makes the requests. Errors that do not come from the API propagate.
    """

    def __init__(
        self,
        check: Callable[[], Awaitable[None]],
        where: str,
        backoff: Backoff | None = None,
        monotonic: Callable[[], float] = time.monotonic,
        sleep: Sleep = asyncio.sleep,
    ) -> None:
        self._check = check
        self._where = where
        self._backoff = backoff or Backoff()
        self._monotonic = monotonic
        self._sleep = sleep
        self._logged_at = -LOG_INTERVAL_SECONDS
        self._logged_kind: Kind | None = None
        self.polls = 0
        """Number of polls so far."""
        self.problem: ApiProblem | None = None
        """The most recent problem, or None if the API is usable."""
        self.available_since = monotonic()
        """Monotonic time of the last recovery; meaningless while ``problem`` is set."""
        self._retrying_until = -inf
        self._is_down = False
        """Whether ``problem`` is an outage."""
        self._last_outage = -inf

    async def poll(self) -> bool:
        """Check the API once and return whether it is usable."""
        self.polls += 1
        try:
            await self._check()
        except Exception as error:
            if not self.record_error(error):
                raise
            return False
        self._clear()
        return True

    async def wait(self) -> None:
        """Wait until the API is usable."""
        failures = 0
        while not await self.poll():
            failures += 1
            await self._sleep(self._backoff.pause(failures))

    def record_error(self, error: BaseException) -> bool:
        """Record the error of a request; return False if it is not an API problem."""
        problem = classify_api_error(error, self._where)
        if problem is None:
            return False
        self.note(problem)
        self._set_down(_is_outage(error))
        return True

    def record_failed_attempt(self, error: BaseException) -> None:
        """Record the error of a request that Kopf retries. A short outage can escape the polls."""
        if _is_outage(error):
            self._last_outage = self._monotonic()

    def note(self, problem: ApiProblem) -> None:
        """Record a problem, and log it if its kind is new or was not logged recently.

        A missing permission is logged only once, because a deleted namespace does not return.
        """
        self.problem = problem
        now = self._monotonic()
        is_due = now - self._logged_at >= LOG_INTERVAL_SECONDS
        if problem.kind is not self._logged_kind or (is_due and problem.kind is not Kind.FORBIDDEN):
            log.warning("waiting: %s", problem.message)
            self._logged_at = now
            self._logged_kind = problem.kind

    def record_retry(self, seconds: float) -> None:
        """Record that a failed request is being retried, with ``seconds`` until its next retry.

        A webhook, a policy or a full etcd can reject one request for a long time while polls
        succeed.
        """
        self._retrying_until = max(
            self._retrying_until, self._monotonic() + seconds + RESPONSE_SECONDS
        )

    @property
    def is_retrying(self) -> bool:
        """Whether a request is being retried, which may be blocking a status write."""
        return self._monotonic() < self._retrying_until

    @property
    def watches_current_at(self) -> float:
        """The monotonic time from which the watches have recovered from all outages so far."""
        return inf if self._is_down else self._last_outage + WATCH_LAG_SECONDS

    def _set_down(self, is_down: bool) -> None:
        if self._is_down:  # the outage has lasted until now
            self._last_outage = self._monotonic()
        self._is_down = is_down

    def _clear(self) -> None:
        if self.problem is not None:
            log.info("the Kubernetes API is available again")
            self.available_since = self._monotonic()
        self._set_down(False)
        self.problem = None
        self._logged_kind = None
