"""Check the operator, its CRDs and Knative. ``helm test`` runs this module in the operator's image.

It uses the operator's service account and settings, and changes nothing in the cluster.
"""

import argparse
import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp
from kubernetes.aio.client import ApiClient, ApiException, CustomObjectsApi

from gradsharding._coordinator.platforms.base import FunctionSpec, one_line
from gradsharding._coordinator.platforms.knative import service
from gradsharding._coordinator.platforms.knative.errors import refused, sample_pod_rejection
from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS
from gradsharding.errors import RoundFailed, SettingsError
from gradsharding.errors.reason import Reason
from gradsharding.kube.runtime.api import GROUP, PLURAL, SERIES_PLURAL, VERSION, connect
from gradsharding.kube.runtime.availability import classify_api_error
from gradsharding.kube.runtime.settings import read_settings

REQUEST_SECONDS = 15.0
"""Timeout of one request. It exceeds that of Knative's webhook, so that its failure is reported."""

POLL_SECONDS = 1.0

FUNCTION = FunctionSpec(
    memory_mib=256, timeout_seconds=60, max_concurrency=1, at_once=1, origins=(), ca_pem=None
)


class _Inconclusive(Exception):
    """A check has found something that may or may not be a problem."""


@dataclass(frozen=True, slots=True)
class InstallationResult:
    """The result of one check. ``problem`` gives the cause and the fix, or is empty."""

    subject: str
    problem: str
    warning: str = ""

    def __str__(self) -> str:
        if self.warning:
            return f"WARN {self.subject}: {self.warning}"
        return f"FAIL {self.subject}: {self.problem}" if self.problem else f"ok   {self.subject}"


async def check_operator(url: str, wait_seconds: float) -> str:
    """Wait for the operator to become ready; return the problem, or an empty string."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + wait_seconds
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(REQUEST_SECONDS)) as session:
        while True:
            problem = await _readiness_problem(session, url)
            if not problem or clock() >= deadline:
                return problem
            await asyncio.sleep(POLL_SECONDS)


async def _readiness_problem(session: aiohttp.ClientSession, url: str) -> str:
    try:
        async with session.get(f"{url}/readyz") as response:
            text = await response.text(errors="replace")
    except (OSError, TimeoutError, aiohttp.ClientError) as error:
        return (
            f"{url} is unreachable ({type(error).__name__}): run `kubectl describe` on the "
            "operator's Deployment and pod, and check NetworkPolicies and service mesh rules"
        )
    return "" if response.status == 200 else f"HTTP {response.status}: {text[:500]}"


async def _check_crds(api: CustomObjectsApi) -> str:
    try:
        found: Any = await api.get_api_resources(GROUP, VERSION, _request_timeout=REQUEST_SECONDS)
        served = {resource.name for resource in found.resources}
    except ApiException as error:
        if error.status != 404:
            raise
        served = set()
    missing = [f"{plural}.{GROUP}" for plural in (PLURAL, SERIES_PLURAL) if plural not in served]
    if not missing:
        return ""
    return (
        f"missing {' and '.join(missing)}: set crds.enabled=true in one release, "
        "or run `kubectl apply -f crds/`"
    )


async def _check_access(api: CustomObjectsApi, namespace: str) -> str:
    try:
        for plural in (PLURAL, SERIES_PLURAL):
            await api.list_namespaced_custom_object(
                GROUP, VERSION, namespace, plural, limit=1, _request_timeout=REQUEST_SECONDS
            )
    except ApiException as error:
        if error.status != 403:
            raise
        return (
            "the namespace does not exist, or the operator has no Role there: create it and run "
            "`helm upgrade`, or remove it from watchNamespaces"
        )
    return ""


async def _check_knative(api: CustomObjectsApi, namespace: str, pods: service.PodSettings) -> str:
    """Create a function as a dry run, which exercises Knative's API, webhook and feature flags."""
    manifest = service.build_service(FUNCTION, pods, namespace, (), "", initial_scale=1)
    manifest["metadata"]["name"] = "gradsharding-installation-check"
    try:
        await api.create_namespaced_custom_object(
            service.GROUP, service.VERSION, namespace, service.PLURAL, manifest,
            dry_run="All", _request_timeout=REQUEST_SECONDS,
        )  # fmt: skip
    except ApiException as error:
        if rejection := sample_pod_rejection(error):
            raise _Inconclusive(_sample_pod_warning(rejection)) from None
        failure = refused(error)
        if not isinstance(failure, RoundFailed):
            return f"{failure}; check `kubectl get pods -n knative-serving`"
        if failure.reason is Reason.RUNTIME_UNAVAILABLE:
            return f"{failure.message}. If all rounds run on AWS Lambda, set tests.knative=false"
        return failure.message
    return ""


def _sample_pod_warning(rejection: str) -> str:
    if "exceeded quota" in rejection:
        return (
            "a quota has no room for Knative's sample pod. Rounds will wait until it has room for "
            "function pods, so raise it unless other pods fill it only for now: "
            f"{one_line(rejection)}"
        )
    return (
        "Knative's sample pod was rejected. It lacks the labels and annotations of "
        f"function pods, so those may still start: {one_line(rejection)}"
    )


async def _run(subject: str, check: Awaitable[str]) -> InstallationResult:
    try:
        return InstallationResult(subject, await check)
    except _Inconclusive as warning:
        return InstallationResult(subject, "", str(warning))
    except API_ERRORS as error:
        problem = classify_api_error(error, "the cluster")
        status = getattr(error, "status", None)
        return InstallationResult(
            subject, problem.message if problem else f"the Kubernetes API returned HTTP {status}"
        )


async def check_cluster(
    client: ApiClient, namespaces: Sequence[str], pods: service.PodSettings | None
) -> AsyncIterator[InstallationResult]:
    """Check the CRDs, then each namespace. Knative is skipped if ``pods`` is None."""
    api = CustomObjectsApi(client)
    crds = await _run("CRDs", _check_crds(api))
    yield crds
    for namespace in namespaces:
        if not crds.problem:
            access = await _run(f"access to namespace {namespace}", _check_access(api, namespace))
            yield access
            if access.problem:
                continue
        if pods is not None:
            subject = f"Knative in namespace {namespace}"
            yield await _run(subject, _check_knative(api, namespace, pods))


async def _check_all(options: argparse.Namespace) -> bool:
    pods = read_settings(os.environ).pods
    client = await connect()
    results = []
    try:
        results.append(await _run("operator", check_operator(options.operator, options.wait)))
        _show(results[-1])
        knative = None if options.skip_knative else pods
        async for result in check_cluster(client, options.namespace, knative):
            results.append(result)
            _show(result)
    finally:
        await client.close()  # type: ignore[no-untyped-call]
    return not any(result.problem for result in results)


def _show(result: InstallationResult) -> None:
    sys.stdout.write(f"{result}\n")
    sys.stdout.flush()


def main(arguments: Sequence[str] | None = None) -> int:
    """Print one line per check; return 1 if any fails, otherwise 0."""
    parser = argparse.ArgumentParser(description="Check a GradsSharding installation.")
    parser.add_argument("--operator", required=True, help="URL of the operator's Service.")
    parser.add_argument("--namespace", action="append", required=True, help="A watched namespace.")
    parser.add_argument("--skip-knative", action="store_true", help="Do not check Knative.")
    parser.add_argument("--wait", type=float, default=30, help="Seconds to wait for the operator.")
    try:
        return 0 if asyncio.run(_check_all(parser.parse_args(arguments))) else 1
    except SettingsError as error:
        _show(InstallationResult("settings", str(error)))
        return 1


if __name__ == "__main__":
    sys.exit(main())
