"""Read and patch the Secrets of members.

An error response can quote the Secret or the patch, so only its HTTP status leaves this module.
"""

from typing import Any, cast

from kubernetes.aio.client import ApiClient, CoreV1Api

from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS
from gradsharding.kube.invitations.secret import TYPE, Unusable

Json = dict[str, Any]


class SecretsApi:
    """``timeout`` is in seconds per request. Every method may raise Unusable."""

    def __init__(self, client: ApiClient, timeout: float) -> None:
        self._client = client
        self._core = CoreV1Api(client)
        self._timeout = timeout

    async def read(self, namespace: str, name: str) -> Json:
        """Return a Secret, with its data in base64."""
        try:
            secret = await self._core.read_namespaced_secret(
                name, namespace, _request_timeout=self._timeout
            )
        except API_ERRORS as error:
            raise _unusable("get", error) from None
        return cast(Json, self._client.sanitize_for_serialization(secret))  # type: ignore[no-untyped-call]

    async def patch(self, namespace: str, name: str, patch: Json) -> bool:
        """Apply a merge patch. Returns False if the Secret has changed since it was read."""
        try:
            await self._core.patch_namespaced_secret(
                name,
                namespace,
                patch,
                field_manager="gradsharding",
                _content_type="application/merge-patch+json",
                _request_timeout=self._timeout,
            )
        except API_ERRORS as error:
            if getattr(error, "status", None) == 409:
                return False
            raise _unusable("patch", error) from None
        return True


def _unusable(verb: str, error: Exception) -> Unusable:
    status = getattr(error, "status", None)
    if status == 404:
        return Unusable(
            f"it does not exist: run `kubectl create secret generic NAME --type={TYPE}` in the "
            "series' namespace"
        )
    if status == 403:
        return Unusable(
            f"the operator may not {verb} it: set the chart's rbac.invitationSecrets.enabled, and "
            "add the name to rbac.invitationSecrets.names if that list is set"
        )
    cause = f"HTTP {status}" if status else type(error).__name__
    return Unusable(
        f"the request to {verb} it failed ({cause}): if that persists, check the API server and "
        "its admission policies"
    )
