"""Replace a function's pods whose disk has failed.

Such a pod fails at once, so it is the idle one, and Knative would send it every retry. It is
drained instead of killed, because it may already run another shard that needs less space.
"""

import logging
import time
from math import inf

from gradsharding._coordinator.platforms.knative.api import KnativeApi
from gradsharding._coordinator.platforms.knative.pods import node_of
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming
from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS

log = logging.getLogger(__name__)


class BrokenDisks:
    """The pods of one function that have reported a disk failure."""

    def __init__(self, api: KnativeApi, namespace: str, name: str, timing: KnativeTiming) -> None:
        self._api = api
        self._namespace = namespace
        self._name = name
        self._timing = timing
        self._replaced_at: dict[str, float] = {}
        """The monotonic time of each recent replacement, by the pod's name."""
        self._replacements = 0
        """The number of replacements since the function's last result, or since a pause."""
        self._last_replacement = -inf

    def note_result(self) -> None:
        """Allow further replacements, because some pod works."""
        self._replacements = 0

    def is_leaving(self, pod: str) -> bool:
        """Whether the pod was replaced so recently that routers may still send it requests."""
        return time.monotonic() - self._replaced_at.get(pod, -inf) < self._timing.stale_routing

    async def replace(self, pod: str, limit: int) -> str:
        """Replace a pod, and return the name of its node, or an empty string if that is unknown.

        After ``limit`` replacements without a result, pods are kept for ``timing.disk_retry``
        seconds. Every disk may be full, or the new pods may have landed on the same broken node.
        """
        try:
            listed = await self._api.list_pods(self._namespace, self._name)
        except API_ERRORS:
            return ""
        # The name comes from a response, which must not be able to delete other pods.
        found = next((entry for entry in listed if entry.metadata.name == pod), None)
        if found is None:
            return ""
        node = node_of(found)
        if time.monotonic() - self._last_replacement >= self._timing.disk_retry:
            self._replacements = 0
        is_replaced = found.metadata.deletion_timestamp or self.is_leaving(pod)
        if not is_replaced and self._replacements < limit:
            await self._drain(pod, node)
        return node

    async def _drain(self, pod: str, node: str) -> None:
        recent = {name: at for name, at in self._replaced_at.items() if self.is_leaving(name)}
        self._last_replacement = time.monotonic()
        self._replaced_at = recent | {pod: self._last_replacement}
        self._replacements += 1
        try:
            await self._api.drain_pod(self._namespace, pod)
        except API_ERRORS:  # the pod stays, so its failures must count
            self._replaced_at.pop(pod, None)
            return
        log.warning(
            "replacing pod %s/%s, because it cannot use the disk of node %s",
            self._namespace,
            pod,
            node,
        )
