"""Invoke reducers on Knative Serving with one POST per shard, and classify their failures.

Slots shrink to the ready pods only after a timeout. Holding invocations back from the start would
hide the demand from Knative and from a node autoscaler.
"""

import asyncio
import gzip
import json
import logging
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from math import inf
from typing import Any, NoReturn
from urllib.parse import urljoin

import aiohttp
from kubernetes.aio.client import ApiException

from gradsharding._coordinator.planning.sizing.task_size import oversized_remedy
from gradsharding._coordinator.platforms.base import (
    DiskFailed,
    FunctionFailed,
    FunctionSpec,
    OutOfMemory,
    PlatformWait,
    Throttled,
    TimedOut,
    Unreachable,
    WaitReason,
    not_starting,
    one_line,
)
from gradsharding._coordinator.platforms.disk_advice import disk_need, or_more_memory
from gradsharding._coordinator.platforms.knative.broken_disks import BrokenDisks
from gradsharding._coordinator.platforms.knative.disk import FULL_DISK_REMEDY, with_storage_advice
from gradsharding._coordinator.platforms.knative.errors import (
    is_about_the_object,
    refused,
    sample_pod_rejection,
    volume_refusal,
)
from gradsharding._coordinator.platforms.knative.functions import KnativeFunctions
from gradsharding._coordinator.platforms.knative.monitor import FunctionMonitor, PodWait
from gradsharding._coordinator.platforms.knative.pods import evicted_from_full_node, node_of
from gradsharding._coordinator.platforms.knative.preparation import PullSecretMissing, SharedService
from gradsharding._coordinator.platforms.knative.service import build_service, service_name
from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS
from gradsharding._coordinator.platforms.method_check import require_passed
from gradsharding._coordinator.platforms.outdated import ReleaseCheck
from gradsharding._coordinator.platforms.reducer_errors import failure_type, reported_failure
from gradsharding._coordinator.platforms.slots import Slots
from gradsharding._shared.text import format_mib
from gradsharding.api.platforms import KNATIVE
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.blocker import Blocker
from gradsharding_reducer.custom.check_documents import check_request
from gradsharding_reducer.custom.declaration import CustomFunction
from gradsharding_reducer.task import ContractError, ReduceResult, ReduceTask, Runtime

log = logging.getLogger(__name__)

MAX_RESPONSE_BYTES = 32 << 20
"""Limit after decompression. Pairwise sums for 256 updates take a few megabytes."""

GZIP_FROM = 256 << 10
MAX_REQUEST_BYTES = KNATIVE.capabilities.task_bytes

_NETWORK_ERRORS = ("dial", "connection timed out", "no route to host", "network is unreachable")
"""How Knative's proxy reports a node that is off, possibly before Kubernetes notices. A container
that exits closes or resets its connection instead."""

_EARLY_TIMEOUT = 0.9
"""Knative's timer starts after ours, so a 504 within this share of the timeout is another proxy's."""


class KnativePlatform:
    """The Platform of one round in one namespace. ``owner`` is the round's owner reference."""

    name = KNATIVE.label
    capabilities = KNATIVE.capabilities
    stops_on_cancel = False  # the reducer stops only when it notices the closed connection

    def __init__(
        self, functions: KnativeFunctions, namespace: str, owner: Mapping[str, Any]
    ) -> None:
        self._functions = functions
        self._namespace = namespace
        self._owner = dict(owner)
        self._function: FunctionSpec | None = None
        self._requested: FunctionSpec | None = None
        """The function of the last ``prepare``, even if that has not succeeded."""
        self._url = ""
        self._service = ""
        self._calls = 0
        self._watcher: asyncio.Task[None] | None = None
        self._last_watched = time.monotonic()
        self._last_pod_shortage = -inf
        """Monotonic time at which ready pods were last fewer than invocations."""
        self._ready_pods = 0
        self._turns = 0
        """This round's calls that hold a slot or wait for one."""
        self._held_slots = 0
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
        self._requested = function
        try:
            service = self._functions.service_of(self._namespace, function)
            if service.name != self._service:
                self._service = service.name
                self._wait = self._new_wait()
            self._deletions = self._monitor.deletions
            self._functions.wakes.note_work((self._namespace, service.name))
            await service.join(self._owner)
            self.trouble = self._pod_wait_reason
            async with self._watched():
                self._url = await self._address(service)
        except PullSecretMissing as error:
            self.trouble = Blocker(Reason.PULL_SECRET_MISSING, str(error))
            raise Unreachable(str(error)) from None
        except ApiException as error:
            why = volume_refusal(error, function) or refused(error)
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
        """Check that Knative is installed, that its Services are readable, and any volume."""
        name = service_name(function, self._functions.pods)
        try:
            await self._functions.api.get_service(self._namespace, name)
        except ApiException as error:
            if error.status != 404 or not is_about_the_object(error):
                raise refused(error) from None
        except API_ERRORS as error:
            raise Unreachable(type(error).__name__) from None
        if function.disk_mib:
            await self._check_volume(function)

    async def _check_volume(self, function: FunctionSpec) -> None:
        """Judge only the volume, because the round's Service will differ in other ways."""
        pods = self._functions.pods
        manifest = build_service(function, pods, self._namespace, [], "", initial_scale=1)
        try:
            await self._functions.api.validate_service(manifest)
        except ApiException as error:
            if failure := volume_refusal(error, function):
                raise failure from None
            if rejection := sample_pod_rejection(error):
                log.warning(
                    "function pods may be rejected in namespace %s, as Knative's sample pod was: %s",
                    self._namespace,
                    one_line(rejection),
                )
        except API_ERRORS as error:
            raise Unreachable(type(error).__name__) from None

    async def check_method(self, custom: CustomFunction) -> None:
        """Ask a pod of the prepared Service to load and try a user's function."""
        function = self._function
        assert function is not None, "prepare comes first"
        headers = {"Content-Type": "application/json"}
        started = time.monotonic()
        async with self._watched(), self._until_aborted(started):
            status, text, pod = await self._post(check_request(custom), headers, function)
        if status == 400 and _detail(text).startswith("task"):
            raise self._release_check().rejected_check()
        if status != 200:
            await self._raise_failure(status, text, pod, function, started)
        require_passed(
            text,
            f"The image is {self._functions.pods.image}: set the Helm value functions.image to one "
            "that has the file, under a new tag or digest",
        )

    async def create_idle(self, function: FunctionSpec) -> None:
        """Create the Service, unless the cluster would start a pod for it."""
        service = self._functions.service_of(self._namespace, function)
        await service.create_if_missing(self._owner, may_start_pod=False)

    async def wake(self, function: FunctionSpec) -> None:
        """Send the function one request, which makes Knative start ``at_once`` pods."""
        functions = self._functions
        service = functions.service_of(self._namespace, function)
        if functions.slots_of(self._namespace, service.name, function.max_concurrency).in_use:
            return  # it is awake, and the request would compete with invocations for a pod
        key = (self._namespace, service.name)
        if not functions.wakes.admit(key, function.at_once, time.monotonic()):
            return
        await service.create_if_missing(self._owner, may_start_pod=True)
        url = urljoin(await service.address(), "/healthz")
        limit = aiohttp.ClientTimeout(total=functions.timing.wake)
        # The activator has counted the request, however long the pods take.
        with suppress(TimeoutError):
            async with functions.session.get(url, timeout=limit, allow_redirects=False):
                pass

    async def _address(self, service: SharedService) -> str:
        """Wait for the Service's address, and report a timeout unless its cause is known."""
        try:
            url = await service.address()
        except Unreachable as error:
            if service.is_name_taken:
                raise  # the retry uses another name, so nobody has to act
            if PlatformWait.of(self.trouble).blocker is None:
                rejection = await self._monitor.why_unrouted()
                self._report(not_starting(rejection or error.detail))
            self._is_unrouted = True
            raise
        self._is_unrouted = False
        return url

    @asynccontextmanager
    async def turn(self, round_: str) -> AsyncIterator[None]:
        """Acquire one of the function's slots, which rounds share."""
        function = self._function
        assert function is not None, "prepare comes first"
        slots = self._slots(function)
        if not slots.in_use:  # an earlier shortage of pods may be over
            slots.resize(function.max_concurrency)
        self._turns += 1
        try:
            async with self._watched(), slots.take(round_):
                self._held_slots += 1
                try:
                    yield
                finally:
                    self._held_slots -= 1
        finally:
            self._turns -= 1

    def has_spare_capacity(self, seconds: float) -> bool:
        """Return whether a slot is free, a ready pod is idle, and no pod was recently lacking."""
        function = self._function
        if function is None or self.trouble is not None:
            return False
        slots = self._slots(function)
        had_enough_pods = time.monotonic() - self._last_pod_shortage > seconds
        return slots.has_spare and self._ready_pods > slots.in_use and had_enough_pods

    def _fit_slots_to_pods(self, function: FunctionSpec) -> None:
        """Make surplus invocations wait for a slot, where no timeout runs, instead of for a pod.

        One spare slot keeps Knative asking for another pod.
        """
        self._slots(function).resize(min(function.max_concurrency, self._ready_pods + 1))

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
                f"the task of shard {task.shard} is {format_mib(len(body))} compressed "
                f"({len(task.sources)} updates, {len(task.parts)} parts), but the limit is "
                f"{MAX_REQUEST_BYTES >> 20} MiB: "
                f"{oversized_remedy(task, len(body), MAX_REQUEST_BYTES)}",
            )
        started = time.monotonic()
        async with self._watched(), self._until_aborted(started):
            status, text, pod = await self._post(body, headers, function)
        if status == 400 and (detail := _detail(text)).startswith("task"):
            release = self._release_check()
            await asyncio.to_thread(lambda: release.rejected(task.to_json(), detail))
        return await self._classify(status, text, pod, function, started)

    def _release_check(self) -> ReleaseCheck:
        return ReleaseCheck(
            f"the reducer image {self._functions.pods.image}",
            "Set the Helm value functions.image to the image of the operator's release. If you "
            f"reused its tag, run: kubectl delete ksvc {self._service} -n {self._namespace}",
        )

    @asynccontextmanager
    async def _until_aborted(self, started: float) -> AsyncIterator[None]:
        """Abort a request if the monitor deletes the Service or finds a dead node."""
        monitor = self._monitor
        deleted = Unreachable("the function is being recreated", prepare_anew=True)
        if monitor.deletions != self._deletions:
            raise deleted
        try:
            async with asyncio.timeout(None) as scope:
                monitor.requests.add(scope)
                try:
                    yield
                finally:
                    monitor.requests.discard(scope)
        except TimeoutError:
            raise monitor.loss_since(started) or deleted from None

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
        """Classify the response to a request sent at monotonic time ``started``."""
        if status != 200:
            await self._raise_failure(status, text, pod, function, started)
        try:
            result = ReduceResult.from_json(text)
        except ContractError as error:
            raise FunctionFailed(f"the function returned an invalid result: {error}", pod) from None
        self._wait = self._new_wait()
        self._report(None)
        self._disks.note_result()
        return replace(result, runtime=Runtime(self.name, pod, "kubernetes"))

    async def _raise_failure(
        self, status: int, text: str, pod: str, function: FunctionSpec, started: float
    ) -> NoReturn:
        """Raise the InvocationError for a status other than 200."""
        if status == 502:
            if "refused" in text:  # never ran; the container's own invocation claims the kill
                raise Unreachable("the function's container is restarting")
            if any(error in text for error in _NETWORK_ERRORS):
                raise Unreachable("Knative cannot reach the function's pod (502)")
            killed = await self._functions.claim_kill(self._namespace, self._service)
            if killed:
                raise OutOfMemory(
                    f"killed for exceeding its memory limit of {function.memory_mib} MiB",
                    killed,
                    memory_cap="kubernetes",
                )
            if loss := self._monitor.loss_since(started):
                raise loss
            if self._functions.was_replaced(self._namespace, self._service, started):
                raise Unreachable(
                    "the function's pod was replaced after another invocation ran out of memory"
                )
            if function.disk_mib:
                await self._raise_if_evicted(function)
            raise FunctionFailed("the function's container exited during the invocation (502)", pod)
        if status == 503:
            raise Throttled("no capacity for another invocation (503)")
        if status == 504 and self._last_pod_shortage > started:
            if self._ready_pods:
                self._fit_slots_to_pods(function)
            # The timeout included waiting for a pod, so the function is not at fault.
            raise Throttled("too few pods were ready for all invocations (504)")
        if status == 504:
            raise _timed_out(time.monotonic() - started, function)
        if status == 404:
            raise Unreachable("the function's revision was not found (404)", prepare_anew=True)
        detail = _detail(text)
        if detail.startswith("OutOfMemory"):
            raise OutOfMemory(detail, pod, memory_cap="kubernetes")
        if failure_type(text) is DiskFailed:
            await self._raise_disk_failure(detail, pod, function)
        raise reported_failure(text, f"{detail} (HTTP {status})", pod)

    async def _raise_disk_failure(self, detail: str, pod: str, function: FunctionSpec) -> NoReturn:
        """Replace the pod, unless its reducer is too old to name it with a failure."""
        if self._disks.is_leaving(pod):  # this must not cost the shard an attempt
            raise Unreachable("the function's pod is being replaced, because its disk failed", pod)
        if pod and (node := await self._disks.replace(pod, function.max_concurrency)):
            detail = f"on node {node}, {detail}"
        raise DiskFailed(f"{detail}: {or_more_memory(FULL_DISK_REMEDY, function)}", pod)

    async def _raise_if_evicted(self, function: FunctionSpec) -> None:
        pod = await self._functions.claim_eviction(self._namespace, self._service)
        if pod is None:
            return
        if evicted_from_full_node(pod):  # such a node also evicts pods that have no files
            detail = (
                f"a full disk has evicted a pod from node {node_of(pod)}: free disk space there"
            )
        else:
            detail = (
                f"{disk_need(function)}, but a pod was evicted for lack of ephemeral storage: "
                f"{or_more_memory(FULL_DISK_REMEDY, function)}"
            )
        raise DiskFailed(detail, pod.metadata.name)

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
            self._ready_pods = found.ready
            if self._function and found.ready >= self._slots(self._function).limit:
                self._fit_slots_to_pods(self._function)
            if found.ready < wanted:
                self._last_pod_shortage = time.monotonic()
            is_queued = self._turns > 0 and not self._held_slots
            wait_reason = wait.report(found, is_queued, time.monotonic())
            if not (self._is_unrouted and not found.is_blocked):
                self._report(wait_reason)

    def _report(self, wait_reason: WaitReason | None) -> None:
        """Set the state of the pods as the round's wait reason."""
        if wait_reason is not None and self._requested is not None:
            reason, cause = wait_reason
            wait_reason = (reason, with_storage_advice(cause, self._requested))
        self.trouble = self._pod_wait_reason = wait_reason

    def _new_wait(self) -> PodWait:
        return PodWait(self._service, self._functions.timing, time.monotonic())

    @property
    def _monitor(self) -> FunctionMonitor:
        return self._functions.monitor_of(self._namespace, self._service)

    @property
    def _disks(self) -> BrokenDisks:
        return self._functions.disks_of(self._namespace, self._service)

    async def release(self) -> None:
        """Leave the Service for the next round. The operator removes idle Services, and Kubernetes
        removes one with its last owner.
        """


def _timed_out(elapsed: float, function: FunctionSpec) -> TimedOut:
    """Build the error for a 504 that arrived after ``elapsed`` seconds."""
    limit = function.timeout_seconds
    if elapsed >= _EARLY_TIMEOUT * limit:
        return TimedOut(f"the invocation timed out after {elapsed:.0f} s (504)")
    return TimedOut(
        f"the invocation was cut off after {elapsed:.0f} s of its {limit} s (504), probably by "
        "Knative's ingress or a service mesh",
        remedy=f"raise that proxy's request timeout to {limit} s",
    )


async def _text(response: aiohttp.ClientResponse) -> str:
    """Read a response with a size limit, because a compromised function could stream forever."""
    found = bytearray()
    async for piece in response.content.iter_any():
        found += piece
        if len(found) > MAX_RESPONSE_BYTES:
            raise FunctionFailed(f"the function's response exceeds {MAX_RESPONSE_BYTES >> 20} MiB")
    return found.decode(errors="replace")


def _detail(text: str) -> str:
    """Extract the error message from a failed reducer's response."""
    try:
        return str(json.loads(text)["error"])[:500]
    except ValueError, KeyError, TypeError:
        return "the function returned an unexpected response"
