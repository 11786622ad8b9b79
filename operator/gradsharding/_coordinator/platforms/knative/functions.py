"""Knative state shared by all rounds of an operator."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding._coordinator.platforms.knative.api import KnativeApi
from gradsharding._coordinator.platforms.knative.broken_disks import BrokenDisks
from gradsharding._coordinator.platforms.knative.monitor import FunctionMonitor
from gradsharding._coordinator.platforms.knative.pods import evicted_for_disk, killed_for_memory
from gradsharding._coordinator.platforms.knative.preparation import SharedService
from gradsharding._coordinator.platforms.knative.service import PodSettings, service_name
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming
from gradsharding._coordinator.platforms.knative.waking import WakeBudget
from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS
from gradsharding._coordinator.platforms.slots import Slots


@dataclass(slots=True)
class KnativeFunctions:
    """The API client, HTTP session, concurrency slots and record of out-of-memory kills."""

    api: KnativeApi
    session: aiohttp.ClientSession
    pods: PodSettings
    is_running: Callable[[str], bool] = lambda _uid: True
    """Whether the round with this UID is unfinished. Finished rounds are dropped from a function's
    owners, so that the list does not grow without bound.
    """
    slots: dict[tuple[str, str], Slots] = field(default_factory=dict)
    killed: set[tuple[str, int]] = field(default_factory=set)
    """Out-of-memory kills already attributed to an invocation, as (pod UID, restart count)."""
    evicted: set[str] = field(default_factory=set)
    """The UIDs of the evicted pods that are already attributed to an invocation."""
    replaced: dict[tuple[str, str], float] = field(default_factory=dict)
    """Monotonic time of each function's last pod deletion after a kill."""
    timing: KnativeTiming = field(default_factory=KnativeTiming)
    monitors: dict[tuple[str, str], FunctionMonitor] = field(default_factory=dict)
    disks: dict[tuple[str, str], BrokenDisks] = field(default_factory=dict)
    services: dict[tuple[str, str], SharedService] = field(default_factory=dict)
    wakes: WakeBudget = field(default_factory=WakeBudget)

    def service_of(self, namespace: str, function: FunctionSpec) -> SharedService:
        """Return a function's Service, under the first name that is not known to be taken."""
        first_name = service_name(function, self.pods)
        service = self._named(namespace, function, first_name)
        number = 1
        while service.is_name_taken:
            number += 1
            service = self._named(namespace, function, f"{first_name}-{number}")
        return service

    def _named(self, namespace: str, function: FunctionSpec, name: str) -> SharedService:
        key = (namespace, name)
        if key not in self.services:
            self.services[key] = SharedService(
                self.api, namespace, function, self.pods, self.timing, self.is_running, name
            )
        return self.services[key]

    def was_replaced(self, namespace: str, name: str, started: float) -> bool:
        """Whether a request sent at monotonic time ``started`` may have reached a deleted pod."""
        at = self.replaced.get((namespace, name))
        return at is not None and started < at + self.timing.stale_routing

    def slots_of(self, namespace: str, name: str, limit: int) -> Slots:
        """Return a function's concurrency slots."""
        return self.slots.setdefault((namespace, name), Slots(limit))

    def monitor_of(self, namespace: str, name: str) -> FunctionMonitor:
        """Return a function's monitor."""
        if (namespace, name) not in self.monitors:
            self.monitors[namespace, name] = FunctionMonitor(self.api, namespace, name, self.timing)
        return self.monitors[namespace, name]

    def disks_of(self, namespace: str, name: str) -> BrokenDisks:
        """Return the record of a function's pods whose disk has failed."""
        if (namespace, name) not in self.disks:
            self.disks[namespace, name] = BrokenDisks(self.api, namespace, name, self.timing)
        return self.disks[namespace, name]

    async def claim_kill(self, namespace: str, name: str) -> str:
        """Claim an unattributed out-of-memory kill and delete its pod, as Lambda would.

        Returns the pod's name, or an empty string if there is no such kill.
        """
        deadline = time.monotonic() + self.timing.oom_report
        while True:
            try:
                pods = await self.api.list_pods(namespace, name)
                for pod in pods:
                    kill = killed_for_memory(pod)
                    if kill is not None and kill not in self.killed:
                        self.killed.add(kill)
                        self.replaced[namespace, name] = time.monotonic()
                        # If this fails, the container restarts slowly in place; the kill counts.
                        with suppress(*API_ERRORS):
                            await self.api.delete_pod(namespace, pod.metadata.name)
                        return str(pod.metadata.name)
            except API_ERRORS:
                pass  # the pods may be gone or the API busy; retry until the deadline
            if time.monotonic() > deadline:
                return ""
            await asyncio.sleep(0.3)

    async def claim_eviction(self, namespace: str, name: str) -> Any:
        """Claim an unattributed eviction for lack of disk space, and return its pod or None.

        Evicted pods stay listed, so each may explain only one failure.
        """
        with suppress(*API_ERRORS):
            for pod in await self.api.list_pods(namespace, name):
                if evicted_for_disk(pod) and pod.metadata.uid not in self.evicted:
                    self.evicted.add(pod.metadata.uid)
                    return pod
        return None
