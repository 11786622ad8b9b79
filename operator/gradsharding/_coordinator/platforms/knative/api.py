"""Kubernetes API requests of the Knative platform.

Knative has no maintained Python client, so its resources use the official client's custom objects
API (contributing/decisions/operator.md).
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast

from kubernetes.aio.client import (
    ApiClient,
    ApiException,
    CoreV1Api,
    CustomObjectsApi,
    V1DeleteOptions,
    V1Preconditions,
)

from gradsharding._coordinator.platforms.knative.service import GROUP, MANAGED_BY, PLURAL, VERSION

TIMEOUT = 10.0
"""Seconds per request, so that an unresponsive API server cannot hang a reconciliation."""

Json = dict[str, Any]


async def _request(method: Callable[..., Awaitable[Any]], *path: Any, **options: Any) -> Json:
    """Call a method of the custom objects API for Knative's API group."""
    return cast(Json, await method(GROUP, VERSION, *path, _request_timeout=TIMEOUT, **options))


class KnativeApi:
    """Client for the Services, revisions, pods, Events and pull secrets of functions.

    Methods raise one of ``kubernetes_api.API_ERRORS``.
    """

    def __init__(self, client: ApiClient) -> None:
        self._custom = CustomObjectsApi(client)
        self._core = CoreV1Api(client)

    async def get_service(self, namespace: str, name: str) -> Json:
        """Read one Knative Service."""
        return await _request(self._custom.get_namespaced_custom_object, namespace, PLURAL, name)

    async def get_revision(self, namespace: str, name: str) -> Json:
        """Read one Knative revision."""
        return await _request(
            self._custom.get_namespaced_custom_object, namespace, "revisions", name
        )

    async def list_warnings(self, namespace: str, name: str) -> list[Any]:
        """List the Warning Events of the objects with this name."""
        found = await self._core.list_namespaced_event(
            namespace,
            field_selector=f"type=Warning,involvedObject.name={name}",
            _request_timeout=TIMEOUT,
        )
        return list(found.items)

    async def list_services(self, namespace: str | None) -> list[Json]:
        """List the Services managed by GradsSharding in a namespace (None: all namespaces)."""
        selector = ",".join(f"{name}={value}" for name, value in MANAGED_BY.items())
        if namespace is None:
            listing = partial(_request, self._custom.list_cluster_custom_object)
        else:
            listing = partial(_request, self._custom.list_namespaced_custom_object, namespace)
        return list((await listing(PLURAL, label_selector=selector))["items"])

    async def create_service(self, manifest: Json) -> Json:
        """Create a Service. The API returns 409 if it already exists."""
        create = self._custom.create_namespaced_custom_object
        return await _request(create, manifest["metadata"]["namespace"], PLURAL, manifest)

    async def validate_service(self, manifest: Json) -> None:
        """Have the API server and its webhooks check a new Service, without creating it."""
        create = self._custom.create_namespaced_custom_object
        await _request(create, manifest["metadata"]["namespace"], PLURAL, manifest, dry_run="All")

    async def patch_service(self, namespace: str, name: str, patch: Json) -> Json:
        """Merge-patch a Service, which preserves annotations that only Knative may set.

        If the patch has an outdated resourceVersion, the API returns 409.
        """
        send = self._custom.patch_namespaced_custom_object
        kind = "application/merge-patch+json"
        return await _request(send, namespace, PLURAL, name, patch, _content_type=kind)

    async def delete_service(self, service: Json) -> None:
        """Delete a Service and the objects it owns.

        The API returns 409 if it has changed since it was read, because it may be in use again.
        """
        meta = service["metadata"]
        read = V1Preconditions(uid=meta["uid"], resource_version=meta["resourceVersion"])
        delete = self._custom.delete_namespaced_custom_object
        body = V1DeleteOptions(preconditions=read)
        await _request(delete, meta["namespace"], PLURAL, meta["name"], body=body)

    async def lacks_secret(self, namespace: str, name: str) -> bool:
        """Whether a Secret is missing. A 403 counts as present, as only the kubelet reads it."""
        try:
            await self._core.read_namespaced_secret(name, namespace, _request_timeout=TIMEOUT)
        except ApiException as error:
            if error.status == 404:
                return True
            if error.status != 403:
                raise
        return False

    async def list_pods(self, namespace: str, service: str) -> list[Any]:
        """List the pods of a function."""
        found = await self._core.list_namespaced_pod(
            namespace,
            label_selector=f"serving.knative.dev/service={service}",
            _request_timeout=TIMEOUT,
        )
        return list(found.items)

    async def delete_pod(self, namespace: str, name: str) -> None:
        """Delete a pod without a grace period, because its reducer or its node is not running."""
        await self._core.delete_namespaced_pod(
            name, namespace, grace_period_seconds=0, _request_timeout=TIMEOUT
        )

    async def drain_pod(self, namespace: str, name: str) -> None:
        """Delete a pod gracefully: it gets no more requests, and finishes the one that it has."""
        await self._core.delete_namespaced_pod(name, namespace, _request_timeout=TIMEOUT)
