"""Release the rounds of a deleted namespace that Kopf will never finalize.

Their finalizers would hold up the deletion forever, in two cases:

- The operator runs in that namespace, and Kubernetes deletes its pod before the rounds.
- The namespace's Role is gone, so a watch that has ended cannot begin again. The chart's ClusterRole
  still allows patches of the rounds whose names are known.

A released round leaves its working objects in the store, and the log says where.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress

from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS
from gradsharding.kube.rounds.status import parse_time
from gradsharding.kube.runtime.api import FINALIZER, Json, KubeApi
from gradsharding.kube.runtime.driver_factory import RoundIdentity
from gradsharding.kube.runtime.timing import OperatorTiming

log = logging.getLogger(__name__)

_PROBE_SECONDS = 2.0
"""A silent API server must not delay an ordinary exit for long."""


class StrandedRounds:
    """Best effort: no method raises an API error."""

    def __init__(self, api: KubeApi, timing: OperatorTiming, clock: Callable[[], float]) -> None:
        self._api = api
        self._timing = timing
        self._clock = clock
        self.namespaces: set[str] = set()
        """The namespaces in which this operator has run a round."""

    async def release_unwatched(self, running: Iterable[RoundIdentity]) -> list[str]:
        """Release the deleted rounds in namespaces without a Role, and return their UIDs."""
        released = []
        for round_ in running:
            if round_.namespace not in self._api.unwatchable:
                continue
            with suppress(*API_ERRORS):
                # An empty patch is the only read that is still allowed.
                body = await self._api.patch_round(round_.namespace, round_.name, {"metadata": {}})
                deleted = body["metadata"].get("deletionTimestamp")
                # A watch that is still open has this long to clean up properly.
                if deleted and self._clock() > parse_time(deleted) + self._timing.clean_up:
                    await self._release(body)
                    released.append(round_.uid)
        return released

    async def release_at_exit(self) -> None:
        """Release every round in the namespaces that are being deleted. Kopf must have stopped."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._timing.request):
                await asyncio.gather(*map(self._release_if_terminating, self.namespaces))

    async def _release_if_terminating(self, namespace: str) -> None:
        with suppress(*API_ERRORS):
            if not await asyncio.wait_for(self._api.is_terminating(namespace), _PROBE_SECONDS):
                return
            async for body in self._api.rounds(namespace):
                with suppress(*API_ERRORS):
                    await self._release(body)

    async def _release(self, body: Json) -> None:
        meta = body["metadata"]
        finalizers = meta.get("finalizers", [])
        if FINALIZER not in finalizers:
            return
        others = [finalizer for finalizer in finalizers if finalizer != FINALIZER]
        patch = {"metadata": {"resourceVersion": meta["resourceVersion"], "finalizers": others}}
        await self._api.patch_round(meta["namespace"], meta["name"], patch)
        output = body["spec"]["output"]
        log.warning(
            "released the round without cleanup, so that its namespace can be deleted. If they "
            "exist, remove %s and any incomplete upload of %s manually",
            f"{output['bucket']}/{output['key']}.round/{meta['uid']}/",
            output["key"],
            extra={"namespace": meta["namespace"], "round": meta["name"]},
        )
