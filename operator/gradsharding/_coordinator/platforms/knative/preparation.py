"""Prepare a Knative Service once for all rounds that are waiting for it.

A round becomes an owner of the Service before it invokes it, so that neither Kubernetes' garbage
collector nor the operator's sweep deletes it. Rounds pass two locks in order of arrival. The holder
of the first writes the Service for everyone behind it, and the holder of the second polls for the
address. If a holder is cancelled, the next round takes over, so there is no task to stop.

One write adds all waiting rounds because separate writes would conflict.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from math import inf
from typing import Any

from kubernetes.aio.client import ApiException

from gradsharding._coordinator.platforms.base import FunctionSpec, Unreachable
from gradsharding._coordinator.platforms.knative.api import Json, KnativeApi
from gradsharding._coordinator.platforms.knative.errors import (
    is_about_the_object,
    rejects_initial_scale,
)
from gradsharding._coordinator.platforms.knative.monitor import condition
from gradsharding._coordinator.platforms.knative.service import (
    PodSettings,
    build_service,
    needs_patch,
    service_name,
)
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming
from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS

log = logging.getLogger(__name__)

GIVEN_UP_AFTER = timedelta(minutes=11)

WRITE_TRIES = 8
"""Knative's status updates conflict with our writes, above all while a Service is starting."""

CROWD = 20
"""The number of other owners at which writes are the full ``timing.batch`` apart."""

Owner = Mapping[str, Any]


class PullSecretMissing(Exception):
    """A pull secret of the function's pods does not exist."""


@dataclass(slots=True, eq=False)
class _Request:
    """A round's request to become an owner."""

    owner: Owner
    may_start_pod: bool
    is_answered: bool = False
    error: Exception | None = None


class SharedService:
    """The Service of one function. ``is_running`` tells whether a round's UID is unfinished."""

    def __init__(
        self,
        api: KnativeApi,
        namespace: str,
        function: FunctionSpec,
        pods: PodSettings,
        timing: KnativeTiming,
        is_running: Callable[[str], bool],
        name: str | None = None,
    ) -> None:
        self.name = name or service_name(function, pods)
        self.is_name_taken = False
        """Whether objects of an earlier Service keep this one from starting, as after a restore."""
        self._api = api
        self._namespace = namespace
        self._function = function
        self._pods = pods
        self._timing = timing
        self._is_running = is_running
        self._writing = asyncio.Lock()
        self._polling = asyncio.Lock()
        self._creating = asyncio.Lock()
        self._requests: list[_Request] = []
        self._owners: list[Owner] = []
        self._next_write = -inf
        self._next_idle_check = -inf
        self._latest: Json = {}
        self._given_up: Json | None = None

    async def create_if_missing(self, owner: Owner, *, may_start_pod: bool) -> None:
        """Ensure that the Service exists for a round that still collects. Raises as ``join`` does.

        The round becomes an owner only if it creates the Service. Hundreds of waiting owners would
        make every round with work pause for a batch.

        Without ``may_start_pod``, the Service stays missing if the cluster would start a pod for it.
        """
        async with self._creating:
            if not may_start_pod and time.monotonic() < self._next_idle_check:
                return
            current = await self._read()
            if current is None:
                try:
                    await self.join(owner, may_start_pod=may_start_pod)
                except ApiException as error:
                    if may_start_pod or not rejects_initial_scale(error):
                        raise
            else:
                self._latest = current
            self._next_idle_check = time.monotonic() + self._timing.idle_check

    async def join(self, owner: Owner, *, may_start_pod: bool = True) -> None:
        """Ensure that the Service exists, is up to date and has this owner.

        A cluster may require a new Service to start a pod, which needs ``may_start_pod``.
        Raises PullSecretMissing, Unreachable or one of API_ERRORS.
        """
        request = _Request(owner, may_start_pod)
        self._requests.append(request)
        try:
            async with self._writing:
                if not request.is_answered:
                    await self._answer_requests()
        finally:
            self._requests.remove(request)
        if request.error is not None:
            raise request.error

    async def _answer_requests(self) -> None:
        await asyncio.sleep(max(0.0, self._next_write - time.monotonic()))
        batch = list(self._requests)
        failure: Exception | None = None
        try:
            await self._check_pull_secrets()
            self._latest = await self._ensure(batch)
            self._owners = self._running(self._latest["metadata"].get("ownerReferences", []))
        except (PullSecretMissing, Unreachable) as error:
            failure = error
        except API_ERRORS as error:
            failure = error
        for request in batch:
            request.is_answered = True
            request.error = failure
        # A burst arrives round by round, so it needs a pause to form batches. A lone round has none.
        others = max(len(self._owners), len(batch)) - 1
        self._next_write = time.monotonic() + self._timing.batch * min(1.0, others / CROWD)

    async def _check_pull_secrets(self) -> None:
        """Check that pull secrets exist; a failed revision would only report a registry error."""
        for secret in self._pods.pull_secrets:
            if await self._api.lacks_secret(self._namespace, secret):
                raise PullSecretMissing(
                    f"pull secret {secret} not found in namespace {self._namespace}: create it, "
                    "or remove it from the operator's GRADSHARDING_FUNCTION_PULL_SECRETS"
                )

    async def _ensure(self, batch: Sequence[_Request]) -> Json:
        joining = [request.owner for request in batch]
        may_start_pod = any(request.may_start_pod for request in batch)
        initial_scale = 0
        for _ in range(WRITE_TRIES):
            try:
                return await self._write(joining, initial_scale)
            except ApiException as error:
                if may_start_pod and initial_scale == 0 and rejects_initial_scale(error):
                    initial_scale = 1
                elif error.status != 409:
                    raise
        raise Unreachable(f"function {self.name} was modified concurrently")

    async def _write(self, joining: Sequence[Owner], initial_scale: int) -> Json:
        current = await self._read()
        # Rounds that joined a deleted Service go on to use its replacement, so they must own it.
        earlier = current["metadata"].get("ownerReferences", []) if current else self._owners
        by_uid = {owner["uid"]: owner for owner in (*self._running(earlier), *joining)}
        owners = list(by_uid.values())
        now = datetime.now(UTC)
        used = now.isoformat(timespec="seconds")
        wanted = build_service(
            self._function, self._pods, self._namespace, owners, used, initial_scale
        )
        wanted["metadata"]["name"] = self.name
        if current is None:
            return await self._api.create_service(wanted)
        if not needs_patch(current, wanted, now):
            return current
        wanted["metadata"]["resourceVersion"] = current["metadata"]["resourceVersion"]
        return await self._api.patch_service(self._namespace, self.name, wanted)

    def _running(self, owners: Sequence[Owner]) -> list[Owner]:
        return [owner for owner in owners if self._is_running(owner["uid"])]

    async def _read(self) -> Json | None:
        try:
            return await self._api.get_service(self._namespace, self.name)
        except ApiException as error:
            if error.status != 404 or not is_about_the_object(error):
                raise
            return None

    async def address(self) -> str:
        """Wait until the current generation has an address. The Service must exist.

        Raises Unreachable after ``timing.ready`` seconds, or one of API_ERRORS.
        """
        timing = self._timing
        started = time.monotonic()
        async with self._polling:
            while not (url := _routed_url(self._latest)):
                waited = time.monotonic() - started
                # The garbage collector needs a moment for the objects of a deleted Service.
                if waited > timing.cold_start and _has_foreign_objects(self._latest):
                    await self._give_up_name()
                if self.is_name_taken:
                    raise Unreachable(f"objects of an earlier function hold the name {self.name}")
                if waited > timing.ready:
                    await self._delete_if_given_up()
                    raise Unreachable(
                        f"Knative Service {self.name} has no address after {timing.ready:.0f} s"
                        f"{_why_not_ready(self._latest)}"
                    )
                await asyncio.sleep(0.2 if waited < timing.cold_start else timing.inspection)
                self._latest = await self._api.get_service(self._namespace, self.name)
            return url

    async def _give_up_name(self) -> None:
        """Knative never adopts an object, and the operator may delete only the Service."""
        if self.is_name_taken:
            return
        self.is_name_taken = True
        log.warning(
            "objects of an earlier function hold the name %s, so the function gets another one. "
            "To remove them, run: kubectl delete all -n %s -l serving.knative.dev/service=%s",
            self.name,
            self._namespace,
            self.name,
        )
        with suppress(ApiException):  # the sweep removes it once it is idle
            await self._api.delete_service(self._latest)

    async def _delete_if_given_up(self) -> None:
        """Let the next try recreate a Service, as Knative never retries a timed-out revision."""
        service = self._latest
        if service is not self._given_up and _was_given_up(service):
            self._given_up = service
            with suppress(ApiException):
                await self._api.delete_service(service)


def _routed_url(service: Json) -> str:
    """Return the address of the current generation, or an empty string."""
    status = service.get("status", {})
    if status.get("observedGeneration") != service["metadata"]["generation"]:
        return ""
    if condition(service, "RoutesReady").get("status") != "True":
        return ""
    return str(status.get("address", {}).get("url") or "")


def _has_foreign_objects(service: Json) -> bool:
    """Whether Knative has met an object that it does not own.

    The Service repeats a revision's message, but not its reason.
    """
    return any(
        entry.get("reason") == "NotOwned" or "that we do not own" in entry.get("message", "")
        for entry in service.get("status", {}).get("conditions", [])
    )


def _was_given_up(service: Json) -> bool:
    """Whether no revision was ever ready within the ten minutes that Knative waits for one."""
    created = datetime.fromisoformat(service["metadata"]["creationTimestamp"])
    is_old = datetime.now(UTC) - created > GIVEN_UP_AFTER
    return is_old and not service.get("status", {}).get("latestReadyRevisionName")


def _why_not_ready(service: Json) -> str:
    """Return Knative's reason and message as the end of a sentence, or an empty string."""
    ready = condition(service, "Ready")
    if not ready.get("reason"):
        return ""
    return f", {ready['reason']}: {ready.get('message', '')}"[:500]
