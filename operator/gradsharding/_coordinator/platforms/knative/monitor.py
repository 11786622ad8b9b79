"""Find out why a function has too few pods, and make Kubernetes retry sooner.

All rounds that use a function share its monitor, so API load does not grow with their number.
"""

import asyncio
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from typing import Any

from kubernetes.aio.client import ApiException

from gradsharding._coordinator.platforms.base import NodeLost, WaitReason, not_starting, one_line
from gradsharding._coordinator.platforms.knative.api import Json, KnativeApi
from gradsharding._coordinator.platforms.knative.disk import with_taint_advice
from gradsharding._coordinator.platforms.knative.lost_pods import LostPods
from gradsharding._coordinator.platforms.knative.pods import (
    cannot_pull,
    has_ended,
    is_acknowledged,
    progress,
    ready,
    recently_ended,
    why_ended,
    why_not_running,
)
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming
from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS
from gradsharding.errors.reason import Reason

_REJECTED = re.compile(r"is forbidden|is invalid|denied (the )?request|failed calling webhook")
"""Matches the API server's messages for a request that admission or validation rejected."""

_BARE = re.compile(r"Error: \w+")


@dataclass(frozen=True, slots=True)
class Inspection:
    """The state of a function's pods."""

    ready: int = 0
    """Number of pods that accept invocations."""
    detail: str = ""
    """Kubernetes' explanation for missing pods, if it has one."""
    is_blocked: bool = False
    """Whether no pod is ready or about to start."""


class FunctionMonitor:
    """Inspect one function at most once per ``timing.inspection`` seconds."""

    def __init__(self, api: KnativeApi, namespace: str, name: str, timing: KnativeTiming) -> None:
        self._api = api
        self._namespace = namespace
        self._name = name
        self._timing = timing
        self._lock = asyncio.Lock()
        self._latest: Inspection | None = None
        self._inspected = -inf
        self._retry_at = inf
        self._lost_pods = LostPods(api, namespace, timing, self._on_loss)
        self._lost_nodes: list[str] = []
        self._lost_at = -inf
        self.deletions = 0
        """Number of times that the Service was deleted, after which rounds must prepare again."""
        self.requests: set[asyncio.Timeout] = set()
        """The scopes of invocations in flight, which expire when no response may ever arrive."""

    def loss_since(self, started: float) -> NodeLost | None:
        """Return the error for a request sent at monotonic time ``started``, if a node was lost."""
        if self._lost_at < started:
            return None
        noun = "node" if len(self._lost_nodes) == 1 else "nodes"
        return NodeLost(one_line(f"{noun} {', '.join(self._lost_nodes)} stopped responding"))

    def _on_loss(self, nodes: list[str]) -> None:
        """Abort all requests, because Knative does not reveal which pod has which."""
        self._lost_nodes = nodes
        self._lost_at = time.monotonic()
        self._expire_requests()

    def _expire_requests(self) -> None:
        for request in self.requests:
            if not request.expired():
                request.reschedule(asyncio.get_running_loop().time())

    async def inspect(self, wanted: int, read_events: bool) -> Inspection | None:
        """Return the state of a function that should have ``wanted`` pods.

        Returns None if the Kubernetes API is unusable.
        """
        async with self._lock:
            age = time.monotonic() - self._inspected
            if age >= self._timing.inspection:
                if age > self._timing.ready:
                    self._retry_at = inf
                try:
                    self._latest = await self._inspect(wanted, read_events)
                except API_ERRORS:
                    self._latest = None
                self._inspected = time.monotonic()
            return self._latest

    async def _inspect(self, wanted: int, read_events: bool) -> Inspection:
        listed = await self._api.list_pods(self._namespace, self._name)
        listed = await self._lost_pods.remove(listed, time.monotonic())
        alive = [pod for pod in listed if not has_ended(pod)]
        pods = [pod for pod in alive if not pod.metadata.deletion_timestamp]
        count = ready(pods)
        ended = recently_ended(listed, datetime.now(UTC))
        cause = with_taint_advice(why_not_running(pods), ended)
        if pods and not count and all(why_not_running([pod]) for pod in pods):
            unpulled = [pod for pod in pods if cannot_pull(pod)]
            if unpulled and self._is_retry_due():
                for pod in unpulled:  # the kubelet's backoff grows to five minutes
                    await self._api.delete_pod(self._namespace, pod.metadata.name)
                self._retry_at = inf
            return Inspection(0, cause, is_blocked=True)
        if not pods:
            found = await self._inspect_service(read_events, is_draining=bool(ready(alive)))
            # An ended pod must not hide what keeps its replacement from being created.
            return found if found.is_blocked else Inspection(0, why_ended(ended) or found.detail)
        self._retry_at = inf
        if not cause and len(pods) < wanted:
            cause = await self._failure(await self._api.get_service(self._namespace, self._name))
            # Knative keeps reporting failures of pods that have been replaced.
            cause = cause if _REJECTED.search(cause) else ""
        if count or cause:
            return Inspection(count, cause)
        if read_events and (event := await self._last_warning(pods[0].metadata.name)):
            detail = f"function pods are not ready, {event.reason}: {event.message}"
            return Inspection(0, detail, is_blocked=str(event.reason).startswith("Failed"))
        if not any(map(is_acknowledged, pods)):  # the kubelet may reject these pods too
            cause = why_ended(ended)
        return Inspection(0, cause or progress(pods[0]))

    async def _inspect_service(self, read_events: bool, is_draining: bool) -> Inspection:
        """Explain why the function has no pods. A draining one may still run an invocation."""
        service = await self._api.get_service(self._namespace, self._name)
        cause = await self._failure(service)
        if not cause and read_events:
            cause = await self._rejection(service)
        if not cause:
            self._retry_at = inf
            state = condition(service, "Ready")
            words = ": ".join(filter(None, (state.get("reason"), state.get("message"))))
            return Inspection(0, f"Knative reports {words}" if words else "")
        if self._is_retry_due() and not is_draining:
            await self._delete(service)
        return Inspection(0, cause, is_blocked=True)

    async def why_unrouted(self) -> str:
        """Return the rejection that keeps the Service from getting an address, if one is known."""
        with suppress(*API_ERRORS):
            return await self._rejection(await self._api.get_service(self._namespace, self._name))
        return ""

    async def _rejection(self, service: Json) -> str:
        """Describe an object that Knative could not create, or return an empty string.

        Knative reports that only as an Event of the revision, or of the route, which has the
        Service's name.
        """
        names = {service.get("status", {}).get("latestCreatedRevisionName", self._name)}
        if condition(service, "RoutesReady").get("status") != "True":
            names.add(self._name)
        created = datetime.fromisoformat(service["metadata"]["creationTimestamp"])
        rejections = [
            event
            for name in sorted(names)
            for event in await self._warnings(name)
            if event.last_timestamp >= created and _REJECTED.search(event.message or "")
        ]
        if event := _latest(rejections):
            return f"Knative cannot deploy the function, {event.reason}: {event.message}"
        return ""

    async def _failure(self, service: Json) -> str:
        """Describe the failure of the Service's revision, or return an empty string.

        The Service repeats the revision's message but not its reason, such as FailedCreate.
        """
        failed = condition(service, "ConfigurationsReady")
        if failed.get("status") != "False":
            return ""
        if name := service["status"].get("latestCreatedRevisionName"):
            with suppress(ApiException):  # a custom Role may lack this permission
                revision = await self._api.get_revision(self._namespace, name)
                # Ready may blame the container of an evicted pod instead of the current cause.
                failed = condition(revision, "ResourcesAvailable")
                if failed.get("status") != "False":
                    failed = condition(revision, "Ready")
        reason = failed.get("reason", "")
        message = failed.get("message", "")
        is_over = reason == "NotOwned" or "Container failed with" in message
        if failed.get("status") != "False" or is_over:  # left by a deleted Service or pod
            return ""
        return f"function pods cannot be created, {reason}: {message}"

    async def _last_warning(self, name: str) -> Any:
        """Return an object's latest Warning Event, or None."""
        events = await self._warnings(name)
        # The kubelet follows a detailed Event with a bare one, such as "Error: ErrImagePull".
        detailed = [event for event in events if not _BARE.fullmatch(event.message or "")]
        return _latest(detailed or events)

    async def _warnings(self, name: str) -> list[Any]:
        try:
            events = await self._api.list_warnings(self._namespace, name)
        except ApiException:  # a custom Role may lack this permission
            return []
        return [event for event in events if event.last_timestamp]

    def _is_retry_due(self) -> bool:
        """Whether the function has been blocked for ``timing.retry`` since the last retry."""
        now = time.monotonic()
        self._retry_at = min(self._retry_at, now + self._timing.retry)
        return now >= self._retry_at

    async def _delete(self, service: Json) -> None:
        """Delete a Service without pods, so that its rounds create it again.

        A ReplicaSet's backoff grows to 17 minutes, and Knative never retries a revision whose
        image it could not resolve. Either would outlast a fix of the cause.
        """
        with suppress(ApiException):  # it has changed; the next inspection decides again
            await self._api.delete_service(service)
            self._retry_at = inf
            self.deletions += 1
            self._expire_requests()


class PodWait:
    """Turn the inspections during one round's wait for pods into the round's status."""

    def __init__(self, name: str, timing: KnativeTiming, now: float) -> None:
        self._name = name
        self._timing = timing
        self._began = self._had_pods = now
        self._cause = ""
        self._cause_seen = -inf

    def is_long(self, now: float) -> bool:
        """Whether the function has been without pods for longer than a normal cold start."""
        return now - self._had_pods >= self._timing.cold_start

    def report(self, found: Inspection, is_queued: bool, now: float) -> WaitReason | None:
        """Describe the wait. ``is_queued`` means that other rounds hold all slots."""
        if found.ready:
            self._had_pods = now
            self._cause_seen = -inf
        elif found.is_blocked:
            self._cause = found.detail
            self._cause_seen = now
        # A cause disappears briefly with every restart of a container, pod or Service.
        if now - self._cause_seen <= self._timing.ready:
            return not_starting(self._cause)
        detail = f": {found.detail}" if found.detail else ""
        if now - self._had_pods > self._timing.ready:
            return not_starting(f"Knative Service {self._name} has no ready pod{detail}")
        if now - self._began < self._timing.cold_start:
            return None
        if not found.ready:
            message = f"waiting for a pod of Knative Service {self._name}{detail}"
        elif is_queued:
            message = (
                f"waiting for other rounds that use Knative Service {self._name} "
                "(limited by spec.function.maxConcurrency)"
            )
        elif detail:
            message = f"running on fewer pods than requested{detail}"
        else:
            return None
        return Reason.REDUCING, one_line(message)


def _latest(events: list[Any]) -> Any:
    return max(events, key=lambda event: event.last_timestamp, default=None)


def condition(resource: Json, kind: str) -> Json:
    """Return a condition of a Knative resource, or an empty mapping."""
    conditions = resource.get("status", {}).get("conditions", [])
    return next((entry for entry in conditions if entry["type"] == kind), {})
