"""Replace a function's pods on nodes that have stopped responding.

Kubernetes evicts such pods only after five minutes, and until then they count towards the
function's scale. The operator may not read Nodes, so the pods' status is the only evidence.

Deleting a pod is safe even if its reducer still runs, or resumes when the node returns: every
invocation of a shard writes the same bytes to the same parts.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from gradsharding._coordinator.platforms.knative.api import KnativeApi
from gradsharding._coordinator.platforms.knative.pods import awaits_kubelet, is_lost, node_of, ready
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming
from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS

log = logging.getLogger(__name__)


class LostPods:
    """The lost pods of one function. ``on_loss`` receives the names of newly lost nodes."""

    def __init__(
        self,
        api: KnativeApi,
        namespace: str,
        timing: KnativeTiming,
        on_loss: Callable[[list[str]], None],
    ) -> None:
        self._api = api
        self._namespace = namespace
        self._timing = timing
        self._on_loss = on_loss
        self._reported: set[str] = set()
        """UIDs of lost pods. A finalizer or a failed deletion keeps them in the list."""
        self._waiting_since: dict[str, float] = {}
        """When each pod, by UID, was first seen waiting for its kubelet."""
        self._kubelet_timeout = timing.kubelet

    async def remove(self, pods: list[Any], now: float) -> list[Any]:
        """Delete the pods on dead nodes, and return those not known to be lost."""
        remaining = await self._remove_lost(pods)
        await self._replace_unacknowledged(remaining, now)
        return remaining

    async def _remove_lost(self, pods: list[Any]) -> list[Any]:
        self._reported &= {pod.metadata.uid for pod in pods}
        # A pod that was deleted by force may keep its status after the node has returned.
        evidence = [pod for pod in pods if is_lost(pod) and not _is_force_deleted(pod)]
        nodes = {node_of(pod) for pod in evidence if pod.metadata.uid not in self._reported}
        # Pods that were starting or draining there show no sign of the loss.
        self._reported |= {pod.metadata.uid for pod in pods if node_of(pod) in nodes}
        lost = [pod for pod in pods if pod.metadata.uid in self._reported]
        try:
            await asyncio.gather(*(self._delete(pod) for pod in lost))
        finally:  # the inspecting round may be cancelled, and other rounds would never find out
            if nodes:
                self._on_loss(sorted(nodes))
        return [pod for pod in pods if pod.metadata.uid not in self._reported]

    async def _replace_unacknowledged(self, pods: list[Any], now: float) -> None:
        """Replace pods that were scheduled to a dead node before Kubernetes noticed its death."""
        if ready(pods):  # invocations make progress
            self._waiting_since = {}
            self._kubelet_timeout = self._timing.kubelet
            return
        waiting = {pod.metadata.uid: pod for pod in pods if awaits_kubelet(pod)}
        self._waiting_since = {uid: self._waiting_since.get(uid, now) for uid in waiting}
        if now - min(self._waiting_since.values(), default=now) <= self._kubelet_timeout:
            return
        self._kubelet_timeout *= 2  # a kubelet that is merely slow must get its chance
        await asyncio.gather(*(self._delete(pod) for pod in waiting.values()))

    async def _delete(self, pod: Any) -> None:
        if _is_force_deleted(pod):
            return
        with suppress(*API_ERRORS):  # it is gone, or a later inspection tries again
            await self._api.delete_pod(self._namespace, pod.metadata.name)
            log.warning(
                "deleted pod %s/%s, because node %s is not responding",
                self._namespace,
                pod.metadata.name,
                node_of(pod),
            )


def _is_force_deleted(pod: Any) -> bool:
    return bool(pod.metadata.deletion_grace_period_seconds == 0)
