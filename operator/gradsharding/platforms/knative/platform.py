"""Invoke reducers on Knative Serving with one POST per shard, and classify their failures."""

import asyncio
import gzip
import json
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from math import inf
from typing import Any

import aiohttp
from kubernetes.aio.client import ApiException

from gradsharding.api.platforms import KNATIVE
from gradsharding.errors import RoundFailed
from gradsharding.planning.sizing.task_size import oversized_remedy
from gradsharding.platforms.base import (
    FunctionFailed,
    FunctionSpec,
    OutOfMemory,
    Throttled,
    TimedOut,
    Unreachable,
    WaitReason,
    not_starting,
)
from gradsharding.platforms.knative.api import API_ERRORS, Json
from gradsharding.platforms.knative.errors import is_about_the_object, refused
from gradsharding.platforms.knative.functions import KnativeFunctions
from gradsharding.platforms.knative.monitor import FunctionMonitor, PodWait, condition
from gradsharding.platforms.knative.service import build_service, needs_patch, service_name
from gradsharding.platforms.outdated import ReleaseCheck
from gradsharding.platforms.slots import Slots
from gradsharding.reason import Reason
from gradsharding_reducer.task import ContractError, ReduceResult, ReduceTask, Runtime

MAX_RESPONSE_BYTES = 32 << 20
"""Limit after decompression. Pairwise sums for 256 updates take a few megabytes."""

GIVEN_UP_AFTER = timedelta(minutes=11)

GZIP_FROM = 256 << 10
MAX_REQUEST_BYTES = KNATIVE.capabilities.task_bytes


class KnativePlatform:
    """The Platform of one round in one namespace. ``owner`` is the round's owner reference."""

    name = KNATIVE.label
    capabilities = KNATIVE.capabilities

    def __init__(
        self, functions: KnativeFunctions, namespace: str, owner: Mapping[str, Any]
    ) -> None:
        self._functions = functions
        self._namespace = namespace
        self._owner = dict(owner)
        self._function: FunctionSpec | None = None
        self._url = ""
        self._service = ""
        self._calls = 0
        self._watcher: asyncio.Task[None] | None = None
        self._last_watched = time.monotonic()
        self._last_pod_shortage = -inf
        """Monotonic time at which ready pods were last fewer than invocations."""
        self._invocations = 0
        self._is_unrouted = False
        """Whether the wait for an address has timed out, which ready pods do not resolve."""
        self._deletions = 0
        """The monitor's count of deletions when this round last prepared the function."""
        self._wait = self._new_wait()
        self._pod_wait_reason: WaitReason | None = None
        self.trouble: WaitReason | None = None

    async def prepare(self, function: FunctionSpec) -> None:
        """Create or patch the Service and wait for its address.

        Raises RoundFailed, or Unreachable if the caller should retry.
        """
        try:
            await self._check_pull_secrets()
            if (name := service_name(function, self._functions.pods)) != self._service:
                self._service = name
                self._wait = self._new_wait()
            self._deletions = self._monitor.deletions
            service = await self._ensure(function)
            self.trouble = self._pod_wait_reason
            async with self._watched():
                self._url = await self._address(service)
        except ApiException as error:
            why = refused(error)
            # After a deletion by the monitor, the cause of that deletion is the better report.
            if isinstance(why, Unreachable) and not (error.status == 404 and self._pod_wait_reason):
                self.trouble = not_starting(why.detail)
            raise why from None
        except (OSError, TimeoutError, aiohttp.ClientError) as error:
            raise Unreachable(
                f"the Kubernetes API is unreachable: {type(error).__name__}"
            ) from None
        self._function = function

    async def check_usable(self, function: FunctionSpec) -> None:
        """Check that Knative is installed, and that the operator may read its Services."""
        name = service_name(function, self._functions.pods)
        try:
            await self._functions.api.get_service(self._namespace, name)
        except ApiException as error:
            if error.status != 404 or not is_about_the_object(error):
                raise refused(error) from None
        except API_ERRORS as error:
            raise Unreachable(type(error).__name__) from None

    async def _check_pull_secrets(self) -> None:
        """Check that pull secrets exist; a failed revision would only report a registry error."""
        for secret in self._functions.pods.pull_secrets:
            if await self._functions.api.lacks_secret(self._namespace, secret):
                why = (
                    f"pull secret {secret} not found in namespace {self._namespace}: create it, "
                    "or remove it from the operator's GRADSHARDING_FUNCTION_PULL_SECRETS"
                )
                self.trouble = (Reason.PULL_SECRET_MISSING, why)
                raise Unreachable(why)

    async def _ensure(self, function: FunctionSpec) -> Json:
        name = self._service
        api = self._functions.api
        for scale in (0, 1):
            try:
                current = await api.get_service(self._namespace, name)
            except ApiException as error:
                if error.status != 404 or not is_about_the_object(error):
                    raise
                current = None
            owners = self._owners(current)
            now = datetime.now(UTC)
            used = now.isoformat(timespec="seconds")
            wanted = build_service(
                function, self._functions.pods, self._namespace, owners, used, scale
            )
            try:
                if current is None:
                    return await api.create_service(wanted)
                if not needs_patch(current, wanted, now):
                    return current
                wanted["metadata"]["resourceVersion"] = current["metadata"]["resourceVersion"]
                return await api.patch_service(self._namespace, name, wanted)
            except ApiException as error:
                if scale == 0 and "initial-scale" in (error.body or ""):
                    continue
                if error.status == 409:
                    raise Unreachable(f"function {name} was modified concurrently") from None
                raise
        raise AssertionError("unreachable")

    def _owners(self, current: Json | None) -> list[Mapping[str, Any]]:
        """Return the Service's running owners, followed by this round."""
        others = current["metadata"].get("ownerReferences", []) if current else []
        own_uid = self._owner["uid"]
        return [
            owner
            for owner in others
            if owner["uid"] != own_uid and self._functions.is_running(owner["uid"])
        ] + [self._owner]

    async def _address(self, service: Json) -> str:
        """Wait until the current generation has an address.

        Knative never retries a revision that missed its progress deadline, so such a Service is
        deleted and the next try recreates it.
        """
        timing = self._functions.timing
        started = time.monotonic()
        while True:
            status = service.get("status", {})
            url = status.get("address", {}).get("url")
            if url and status.get("observedGeneration") == service["metadata"]["generation"]:
                routed = condition(service, "RoutesReady")
                if routed.get("status") == "True":
                    self._is_unrouted = False
                    return str(url)
            waited = time.monotonic() - started
            if waited > timing.ready:
                why = (
                    f"Knative Service {self._service} has no address after {timing.ready:.0f} s"
                    f"{_why_not_ready(service)}"
                )
                if self.trouble is None or self.trouble[0] is Reason.REDUCING:
                    self._report(not_starting(why))
                self._is_unrouted = True
                if _was_given_up(service):
                    with suppress(ApiException):
                        await self._functions.api.delete_service(service)
                raise Unreachable(why)
            await asyncio.sleep(0.2 if waited < timing.quiet else timing.inspection)
            service = await self._functions.api.get_service(self._namespace, self._service)

    @asynccontextmanager
    async def turn(self, round_: str) -> AsyncIterator[None]:
        """Acquire one of the function's slots, which rounds share."""
        function = self._function
        assert function is not None, "prepare comes first"
        async with self._watched(), self._slots(function).take(round_):
            yield

    def _slots(self, function: FunctionSpec) -> Slots:
        return self._functions.slots_of(self._namespace, self._service, function.max_concurrency)

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:  # noqa: ARG002 (the protocol's)
        """Send one task by POST. Cancelling closes the connection, which stops the reducer."""
        function = self._function
        assert function is not None, "prepare comes first"
        body = task.to_json()
        headers = {"Content-Type": "application/json"}
        if len(body) > GZIP_FROM:
            body = gzip.compress(body, 6)
            headers["Content-Encoding"] = "gzip"
        if len(body) > MAX_REQUEST_BYTES:
            raise RoundFailed(
                Reason.TASK_TOO_LARGE,
                f"the task of shard {task.shard} is {len(body) >> 20} MiB compressed "
                f"({len(task.sources)} updates, {len(task.parts)} parts), but the limit is "
                f"{MAX_REQUEST_BYTES >> 20} MiB: "
                f"{oversized_remedy(task, len(body), MAX_REQUEST_BYTES)}",
            )
        started = time.monotonic()
        async with self._watched(), self._until_deleted():
            status, text, pod = await self._post(body, headers, function)
        release = ReleaseCheck(
            f"the reducer image {self._functions.pods.image}",
            "Set the Helm value functions.image to the image of the operator's release. If you "
            f"reused its tag, run: kubectl delete ksvc {self._service} -n {self._namespace}",
        )
        if status == 400 and (detail := _detail(text)).startswith("task"):
            await asyncio.to_thread(release.rejected, task, detail)
        result = await self._classify(status, text, pod, function, started)
        release.returned(result)
        return result

    @asynccontextmanager
    async def _until_deleted(self) -> AsyncIterator[None]:
        """Abort a request if the monitor deletes the Service, since no response would arrive."""
        monitor = self._monitor
        deleted = Unreachable("the function is being recreated", prepare_anew=True)
        if monitor.deletions != self._deletions:
            raise deleted
        self._invocations += 1
        try:
            async with asyncio.timeout(None) as scope:
                monitor.requests.add(scope)
                try:
                    yield
                finally:
                    monitor.requests.discard(scope)
        except TimeoutError:
            raise deleted from None
        finally:
            self._invocations -= 1

    async def _post(
        self, body: bytes, headers: Mapping[str, str], function: FunctionSpec
    ) -> tuple[int, str, str]:
        timing = self._functions.timing
        limit = aiohttp.ClientTimeout(
            total=timing.startup + function.timeout_seconds + timing.margin,
            sock_connect=timing.connect,
        )
        try:
            async with self._functions.session.post(
                self._url, data=body, headers=headers, timeout=limit, allow_redirects=False
            ) as response:
                return response.status, await _text(response), response.headers.get("X-Reducer", "")
        except aiohttp.ConnectionTimeoutError:  # also a TimeoutError, but nothing ran
            raise Unreachable(
                f"cannot connect to the function within {timing.connect:g} s"
            ) from None
        except TimeoutError:
            raise TimedOut(f"no response within {limit.total:.0f} s") from None
        except aiohttp.ClientError as error:
            is_unknown = isinstance(error, aiohttp.ClientConnectorDNSError)
            raise Unreachable(
                f"cannot connect to the function: {type(error).__name__}", prepare_anew=is_unknown
            ) from None

    async def _classify(
        self, status: int, text: str, pod: str, function: FunctionSpec, started: float
    ) -> ReduceResult:
        """Classify the response to a request sent at monotonic time ``started``.

        docs/reference/operator.md lists the cases.
        """
        if status == 200:
            try:
                result = ReduceResult.from_json(text)
            except ContractError as error:
                raise FunctionFailed(
                    f"the function returned an invalid result: {error}", pod
                ) from None
            self._wait = self._new_wait()
            self._report(None)
            return replace(result, runtime=Runtime(self.name, pod, "kubernetes"))
        if status == 502:
            if "refused" in text:  # never ran; the container's own invocation claims the kill
                raise Unreachable("the function's container is restarting")
            killed = await self._functions.claim_kill(self._namespace, self._service)
            if killed:
                raise OutOfMemory(
                    f"killed for exceeding its memory limit of {function.memory_mib} MiB",
                    killed,
                    memory_cap="kubernetes",
                )
            if self._functions.was_replaced(self._namespace, self._service, started):
                raise Unreachable(
                    "the function's pod was replaced after another invocation ran out of memory"
                )
            raise FunctionFailed("the function's container exited during the invocation (502)", pod)
        if status == 503:
            raise Throttled("no capacity for another invocation (503)")
        if status == 504 and self._last_pod_shortage > started:
            # The timeout included waiting for a pod, so the function is not at fault.
            raise Throttled("too few pods were ready for all invocations (504)")
        if status == 504:
            raise TimedOut(f"the invocation timed out after {function.timeout_seconds} s (504)")
        if status == 404:
            raise Unreachable("the function's revision was not found (404)", prepare_anew=True)
        detail = _detail(text)
        if detail.startswith("OutOfMemory"):
            raise OutOfMemory(detail, pod, memory_cap="kubernetes")
        raise FunctionFailed(f"{detail} (HTTP {status})", pod)

    @asynccontextmanager
    async def _watched(self) -> AsyncIterator[None]:
        """Run one pod watcher while this round waits for the function or invokes it."""
        self._calls += 1
        if self._watcher is None:
            if time.monotonic() - self._last_watched > self._functions.timing.ready:
                # Longer than any backoff: the round was paused, and earlier findings are stale.
                self._wait = self._new_wait()
                self._report(None)
            self._watcher = asyncio.create_task(self._watch_start())
        try:
            yield
        finally:
            self._calls -= 1
            if not self._calls:
                self._watcher.cancel()
                self._watcher = None
                self._last_watched = time.monotonic()

    async def _watch_start(self) -> None:
        """Report why invocations wait for pods."""
        timing = self._functions.timing
        while True:
            await asyncio.sleep(timing.inspection)
            wait = self._wait
            wanted = self._slots(self._function).in_use if self._function else 0
            found = await self._monitor.inspect(wanted, wait.is_long(time.monotonic()))
            if found is None or wait is not self._wait:  # or an invocation responded meanwhile
                continue
            if found.ready < wanted:
                self._last_pod_shortage = time.monotonic()
            is_queued = self._function is not None and not self._invocations
            wait_reason = wait.report(found, is_queued, time.monotonic())
            if not (self._is_unrouted and not found.is_blocked):
                self._report(wait_reason)

    def _report(self, wait_reason: WaitReason | None) -> None:
        """Set the state of the pods as the round's wait reason."""
        self.trouble = self._pod_wait_reason = wait_reason

    def _new_wait(self) -> PodWait:
        return PodWait(self._service, self._functions.timing, time.monotonic())

    @property
    def _monitor(self) -> FunctionMonitor:
        return self._functions.monitor_of(self._namespace, self._service)

    async def release(self) -> None:
        """Leave the Service for the next round. The operator removes idle Services, and Kubernetes
        removes one with its last owner.
        """


async def _text(response: aiohttp.ClientResponse) -> str:
    """Read a response with a size limit, because a compromised function could stream forever."""
    found = bytearray()
    async for piece in response.content.iter_any():
        found += piece
        if len(found) > MAX_RESPONSE_BYTES:
            raise FunctionFailed(f"the function's response exceeds {MAX_RESPONSE_BYTES >> 20} MiB")
    return found.decode(errors="replace")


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


def _detail(text: str) -> str:
    """Extract the error message from a failed reducer's response."""
    try:
        return str(json.loads(text)["error"])[:500]
    except (ValueError, KeyError, TypeError):
        return "the function returned an unexpected response"
