"""Kubernetes API requests for a series, its status and its rounds."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast

from kubernetes.aio.client import (
    ApiClient,
    ApiException,
    CustomObjectsApi,
    V1DeleteOptions,
    V1Preconditions,
)

from gradsharding.kube.rounds.orphans import SERIES_LABEL, Orphaned, is_orphan, series_of
from gradsharding.kube.runtime.api import GROUP, PLURAL, SERIES_PLURAL, VERSION
from gradsharding.kube.series.owned_rounds import members_due

Json = dict[str, Any]

_MERGE_PATCH = "application/merge-patch+json"
_OUTDATED = (
    "The AggregationRound CRD is older than the operator: run `helm upgrade` with "
    "crds.enabled=true, or `kubectl apply -f crds/`"
)
_OVER_QUOTA = (
    "Each series needs room for its open round and spec.history ended ones: lower spec.history, "
    "or raise the quota"
)


class Conflict(Exception):
    """Another process changed the object first; read it again."""


class Unacceptable(Exception):
    """The API server rejected a round. Carries the server's message."""


class SeriesApi:
    """The requests of a series. ``timeout`` is in seconds per request.

    ``namespaces`` are those that the operator watches, or None for all.
    Every method may raise ApiException or a connection error.
    """

    def __init__(
        self, client: ApiClient, timeout: float, namespaces: tuple[str, ...] | None = None
    ) -> None:
        self._custom = CustomObjectsApi(client)
        self._timeout = timeout
        self._namespaces = namespaces

    async def series(self, namespace: str, name: str) -> Json | None:
        """Return the current object, or None if it was deleted."""
        get = self._custom.get_namespaced_custom_object
        try:
            return await self._request(get, namespace, SERIES_PLURAL, name)
        except ApiException as error:
            if error.status == 404:
                return None
            raise

    async def namesakes(self, name: str) -> list[Json]:
        """List the series with this name in the watched namespaces."""
        selector = f"metadata.name={name}"
        if self._namespaces is None:
            list_all = self._custom.list_cluster_custom_object
            page = await self._request(list_all, SERIES_PLURAL, field_selector=selector)
            return list(page["items"])
        found = []
        for namespace in self._namespaces:
            try:
                series = await self.series(namespace, name)
            except ApiException as error:
                if error.status == 403:  # a deleted namespace must not block the others
                    continue
                raise
            if series is not None:
                found.append(series)
        return found

    async def members_due(self, round_: Mapping[str, Any]) -> list[Json] | None:
        """Return the members that a round has yet to take from the series that owns it, if any.

        Raises Orphaned if the round has lost that series. If a series has taken its place, the
        round is deleted too, because a finished series no longer looks at its rounds.
        """
        meta = round_["metadata"]
        name = series_of(round_)
        if name is None:
            return None
        series = await self.series(meta["namespace"], name)
        if series is None:
            raise Orphaned(name)
        if not is_orphan(round_, series["metadata"]["uid"]):
            return members_due(series, round_)
        if not series["metadata"].get("deletionTimestamp"):
            await self.delete_round(meta["namespace"], meta["name"], meta["uid"])
        raise Orphaned(name)

    async def rounds(self, namespace: str, series: str) -> list[Json]:
        """List the rounds labeled with this series."""
        list_ = self._custom.list_namespaced_custom_object
        selector = f"{SERIES_LABEL}={series}"
        found = await self._request(list_, namespace, PLURAL, label_selector=selector)
        return list(found["items"])

    async def create_round(self, namespace: str, body: Mapping[str, Any]) -> None:
        """Create a round. Raises Conflict if the name exists, or Unacceptable."""
        # An outdated CRD drops unknown fields. Without these, a round computes another model.
        # A secure round always has members, so it cannot lose its roster either.
        strict = "patch" in body["spec"]["output"] or "members" in body["spec"]
        create = self._custom.create_namespaced_custom_object
        with _round_errors(conflicts=(409,)):
            await self._request(
                create, namespace, PLURAL, dict(body), field_validation="Strict" if strict else None
            )

    async def set_members(self, round_: Mapping[str, Any], members: list[Json] | None) -> None:
        """Replace a round's members. Raises Conflict if the round has changed, or Unacceptable."""
        await self._patch_round(round_, {"spec": {"members": members}})

    async def annotate(self, round_: Mapping[str, Any], key: str, value: str) -> None:
        """Set an annotation of a round. Raises Conflict if the round has changed, or Unacceptable."""
        await self._patch_round(round_, {"metadata": {"annotations": {key: value}}})

    async def _patch_round(self, round_: Mapping[str, Any], patch: dict[str, Any]) -> None:
        meta = round_["metadata"]
        patch.setdefault("metadata", {})["resourceVersion"] = meta["resourceVersion"]
        write = self._custom.patch_namespaced_custom_object
        path = (meta["namespace"], PLURAL, meta["name"])
        with _round_errors(conflicts=(404, 409)):
            await self._request(
                write, *path, patch, field_validation="Strict", _content_type=_MERGE_PATCH
            )

    async def delete_round(self, namespace: str, name: str, uid: str) -> None:
        """Delete a round if its UID still matches."""
        options = V1DeleteOptions(preconditions=V1Preconditions(uid=uid))
        delete = self._custom.delete_namespaced_custom_object
        try:
            await self._request(delete, namespace, PLURAL, name, body=options)
        except ApiException as error:
            if error.status not in (404, 409):  # already deleted or replaced
                raise

    async def write_status(self, body: Mapping[str, Any], status: Mapping[str, Any]) -> None:
        """Write the status of a series. Raises Conflict if it has changed since ``body``."""
        meta = body["metadata"]
        patch = {
            "metadata": {"resourceVersion": meta["resourceVersion"]},
            "status": _replacing(body.get("status", {}), status),
        }
        write = self._custom.patch_namespaced_custom_object_status
        path = (meta["namespace"], SERIES_PLURAL, meta["name"])
        try:
            await self._request(write, *path, patch, _content_type=_MERGE_PATCH)
        except ApiException as error:
            if error.status in (404, 409):
                raise Conflict from None
            raise

    async def _request(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Json:
        response = method(GROUP, VERSION, *arguments, _request_timeout=self._timeout, **options)
        return cast(Json, await response)


@contextmanager
def _round_errors(conflicts: tuple[int, ...]) -> Iterator[None]:
    """Raise Conflict for these HTTP statuses, and Unacceptable if a round is rejected."""
    try:
        yield
    except ApiException as error:
        if error.status in conflicts:
            raise Conflict from None
        if error.status in (400, 403, 422):  # quotas and admission policies also return 403
            raise Unacceptable(_with_remedy(_message(error))) from None
        raise


def _with_remedy(message: str) -> str:
    if "unknown field" in message:
        return f"{message}. {_OUTDATED}"
    if "exceeded quota" in message:
        return f"{message}. {_OVER_QUOTA}"
    return message


def describe_failure(error: Exception) -> str:
    """Give the cause and the fix of a request that keeps failing, with or without a response."""
    cause = _message(error) if hasattr(error, "body") else f"no response ({type(error).__name__})"
    # A hanging webhook can outlast the request's timeout, so its name may be unknown.
    remedy = (
        "Check the API server, and repair or remove any admission webhook that fails for "
        "AggregationRounds: `kubectl get validatingwebhookconfigurations,"
        "mutatingwebhookconfigurations`"
    )
    if getattr(error, "status", None) == 403:
        remedy = "Allow the request in the operator's Role and the admission policies"
    return f"a request to the Kubernetes API keeps failing: {cause}. {remedy}"


def _replacing(old: Mapping[str, Any], new: Mapping[str, Any]) -> Json:
    """Build the merge patch that turns ``old`` into ``new``, removing keys at every depth."""
    patch: Json = dict.fromkeys(old)
    for name, value in new.items():
        is_nested = isinstance(value, dict) and isinstance(old.get(name), dict)
        patch[name] = _replacing(old[name], value) if is_nested else value
    return patch


def _message(error: Any) -> str:
    """Extract the message from an API error response."""
    try:
        return str(json.loads(error.body)["message"])[:1000]
    except ValueError, TypeError, KeyError:
        return f"the Kubernetes API returned HTTP {error.status}"
