"""Periodically delete expired rounds, idle functions and late writes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from kubernetes.aio.client import ApiException

from gradsharding._coordinator.platforms.knative.api import KnativeApi
from gradsharding._coordinator.platforms.knative.service import LAST_USED
from gradsharding.kube.rounds.status import is_terminal, parse_time
from gradsharding.kube.runtime.api import KubeApi
from gradsharding.kube.runtime.availability import classify_api_error
from gradsharding.kube.runtime.timing import Sleep

log = logging.getLogger(__name__)


def is_expired(body: Mapping[str, Any], now: float) -> bool:
    """Whether a finished round has outlived its ttlSecondsAfterFinished."""
    ttl = body["spec"].get("ttlSecondsAfterFinished")
    status = body.get("status", {})
    ended = status.get("completionTime")
    return (
        ttl is not None
        and ended is not None
        and is_terminal(status)
        and now >= parse_time(ended) + ttl
    )


def is_idle(service: Mapping[str, Any], running: set[str], now: float, limit: float) -> bool:
    """Whether a function has no running owner and was last used over ``limit`` seconds ago."""
    meta = service["metadata"]
    if any(owner["uid"] in running for owner in meta.get("ownerReferences", [])):
        return False
    used = meta.get("annotations", {}).get(LAST_USED) or meta["creationTimestamp"]
    try:
        return now - datetime.fromisoformat(used).timestamp() > limit
    except ValueError:
        return True


@dataclass(frozen=True, slots=True)
class Sweep:
    """Garbage collector. ``running`` returns unfinished rounds' UIDs, ``clock`` Unix seconds."""

    rounds: KubeApi
    services: KnativeApi
    namespaces: tuple[str | None, ...]
    idle_seconds: int
    running: Callable[[], Collection[str]]
    clock: Callable[[], float]

    async def once(self) -> None:
        """Sweep every watched namespace, then raise the last ApiException, if any.

        A namespace whose rounds the operator may not list is skipped silently. It was deleted or
        has no Role, which the API check logs once.
        """
        refused = None
        for namespace in self.namespaces:
            try:
                if await self._expired_rounds(namespace):
                    await self._idle_functions(namespace)
            except ApiException as error:
                refused = error
        if refused is not None:
            raise refused

    async def _expired_rounds(self, namespace: str | None) -> bool:
        """Delete expired rounds; return False if listing them is forbidden."""
        try:
            async for body in self.rounds.rounds(namespace):
                meta = body["metadata"]
                if meta.get("deletionTimestamp") or not is_expired(body, self.clock()):
                    continue
                where = meta["namespace"]
                name = meta["name"]
                log.info("deleting round %s/%s: ttlSecondsAfterFinished expired", where, name)
                # Either another process deleted it first, or the next sweep retries.
                with suppress(ApiException):
                    await self.rounds.delete_round(where, name, meta["uid"])
        except ApiException as error:
            if error.status != 403:
                raise
            return False
        return True

    async def _idle_functions(self, namespace: str | None) -> None:
        for service in await self._services(namespace):
            meta = service["metadata"]
            running = set(self.running())
            if not is_idle(service, running, self.clock(), self.idle_seconds):
                continue
            log.info("deleting idle function %s/%s", meta["namespace"], meta["name"])
            with suppress(ApiException):
                await self.services.delete_service(service)

    async def _services(self, namespace: str | None) -> list[Any]:
        try:
            return await self.services.list_services(namespace)
        except ApiException as error:
            if error.status == 404:  # Knative is not installed; rounds on Lambda do not need it
                return []
            raise


async def sweep_forever(
    jobs: Collection[Callable[[], Awaitable[None]]],
    is_available: Callable[[], bool],
    every: float,
    sleep: Sleep = asyncio.sleep,
) -> None:
    """Run each job every ``every`` seconds while the Kubernetes API is usable; log failures."""
    while True:
        await sleep(every)
        if not is_available():
            continue
        for job in jobs:
            try:
                await job()
            except Exception as error:  # no error may end this loop
                if classify_api_error(error, "") is None:
                    log.exception("sweep failed")
                else:
                    log.warning("sweep failed: %s", type(error).__name__)
