"""Keep a copy of a series in another namespace away from the original's pointer and outputs.

The store knows a series by its name alone, so that it can be restored, or moved to ``run`` and
back. A claim adds the namespace. It holds for as long as that namespace has a series of this name
which uses the location. Only the API server can tell, so ``run`` and other clusters ignore claims.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from kubernetes.aio.client import ApiException

from gradsharding._coordinator.series.prefix_owner import OWNER_SUFFIX
from gradsharding._coordinator.series.session import SeriesBlocked
from gradsharding._shared.documents.shapes import DocumentError, load, record, scalar
from gradsharding.api.series import NUMBER
from gradsharding.errors import StoreRefused
from gradsharding.errors.reason import Reason
from gradsharding.kube.runtime.work_queue import store_of
from gradsharding.kube.series.api import Conflict
from gradsharding.kube.series.status import is_over, succeeded
from gradsharding_reducer.task import canonical_json

if TYPE_CHECKING:
    from gradsharding._shared.store import Bucket
    from gradsharding.kube.series.api import SeriesApi
    from gradsharding.kube.series.store_calls import StoreCalls

log = logging.getLogger(__name__)

Json = Mapping[str, Any]

Location = tuple[str, str]
"""The bucket and key of a claim."""

_CHECK_SECONDS = 60.0
"""The time for which a series relies on its claims. Only a deleted claim can be lost."""

_LABEL = re.compile("[a-z0-9-]{1,63}")
_NAME = scalar("a name", lambda value: isinstance(value, str) and bool(_LABEL.fullmatch(value)))
_DOCUMENT = record({"namespace": _NAME, "uid": _NAME})

_SEPARATE = (
    "Delete one of the two series, or create this one again with its own pointer, updates prefix "
    "and output keys"
)


class ClaimedByAnother(SeriesBlocked):
    """A series of the same name in another namespace uses the pointer or the outputs."""

    def __init__(self, message: str) -> None:
        super().__init__(message, Reason.POINTER_TAKEN)


@dataclass(frozen=True, slots=True)
class _Claim:
    """A claim as it was read. A damaged one has only an ETag, and a missing one not even that."""

    location: Location
    etag: str | None = None
    namespace: str | None = None
    uid: str | None = None
    is_readable: bool = True


def claim_locations(series: Json) -> list[Location]:
    """Locate the claims of a series' outputs and pointer."""
    suffix = f".{series['metadata']['name']}{OWNER_SUFFIX}"
    output = series["spec"]["template"]["output"]
    locations = [(output["bucket"], output["key"].replace(NUMBER, "owner") + suffix)]
    if pointer := series["spec"].get("pointer"):
        locations.append((pointer["bucket"], pointer["key"] + suffix))
    return locations


class Claims:
    """The claims of the series ``body``, in its ``buckets`` by name. May raise StoreError."""

    def __init__(
        self, body: Json, buckets: Mapping[str, Bucket], api: SeriesApi, calls: StoreCalls
    ) -> None:
        meta = body["metadata"]
        self._namespace = meta["namespace"]
        self._name = meta["name"]
        self._uid = meta["uid"]
        self._locations = claim_locations(body)
        self._buckets = buckets
        self._api = api
        self._calls = calls
        self._due = -math.inf

    async def acquire(self, body: Json) -> None:
        """Take or keep the claims. Raises ClaimedByAnother or Conflict. API errors propagate."""
        if time.monotonic() < self._due:
            return
        claims = await self._calls.run(self._read_all)
        for claim in claims:
            if claim.namespace not in (None, self._namespace):
                await self._check_holder(claim, claims)
        unclaimed = {claim.location for claim in claims if claim.namespace is None}
        if unclaimed:
            await self._check_namesakes(body, unclaimed)
        # Every series writes them in the same order, so two cannot end up with one each.
        for claim in claims:
            if claim.is_readable and claim.uid != self._uid:
                await self._calls.run(partial(self._write, claim))
        if all(claim.is_readable for claim in claims):
            self._due = time.monotonic() + _CHECK_SECONDS

    def has_successor(self) -> bool:
        """Return whether another series has taken over from this one. Blocks."""
        return any(claim.uid not in (None, self._uid) for claim in self._read_all())

    def release(self) -> None:
        """Delete the claims, for a successor whose operator cannot read this namespace. Blocks."""
        for claim in self._read_all():
            if claim.uid == self._uid:
                bucket, key = claim.location
                with suppress(StoreRefused):  # the successor's status names what is left
                    self._buckets[bucket].delete([key])

    async def _check_holder(self, claim: _Claim, claims: list[_Claim]) -> None:
        assert claim.namespace is not None
        objects = " and ".join(
            "/".join(other.location) for other in claims if other.namespace == claim.namespace
        )
        conflict = self._describe_conflict(claim.namespace)
        try:
            holder = await self._api.series(claim.namespace, self._name)
        except ApiException as error:
            if error.status != 403:
                raise
            raise ClaimedByAnother(
                f"{conflict}. The operator may not read that namespace: if that series no longer "
                f"exists, delete {objects} from the store"
            ) from None
        # Endpoints are not compared, because one store can have several.
        if holder is not None and claim.location in claim_locations(holder):
            raise ClaimedByAnother(
                f"{conflict}. If this store is a copy of that series' store, delete {objects} here"
            )

    async def _check_namesakes(self, body: Json, unclaimed: set[Location]) -> None:
        """Yield to a series that has run without claims, such as under an earlier release."""
        store = store_of(body["spec"]["template"])
        for other in await self._api.namesakes(self._name):
            namespace = other["metadata"]["namespace"]
            if namespace == self._namespace or store_of(other["spec"]["template"]) != store:
                continue
            if unclaimed.intersection(claim_locations(other)) and _precedes(other, body):
                raise ClaimedByAnother(self._describe_conflict(namespace))

    def _describe_conflict(self, namespace: str) -> str:
        return (
            f"AggregationSeries {self._name} in namespace {namespace} has the same pointer or "
            f"outputs, so this one writes nothing. {_SEPARATE}"
        )

    def _read_all(self) -> list[_Claim]:
        return [self._read(location) for location in self._locations]

    def _read(self, location: Location) -> _Claim:
        name, key = location
        bucket = self._buckets[name]
        try:
            # If it is overwritten in between, the ETag is stale and the next write fails safely.
            etag = bucket.etag(key)
            body = None if etag is None else bucket.get(key)
            document = load(body or b"", _DOCUMENT)
        except StoreRefused as error:  # the step reports keys that do not work at all
            log.debug("series %s: cannot read its claim: %s", self._name, error)
            return _Claim(location, is_readable=False)
        except DocumentError:
            return _Claim(location, etag)
        return _Claim(location, etag, document["namespace"], document["uid"])

    def _write(self, old: _Claim) -> None:
        """Replace a claim. Raises Conflict if another process was first."""
        name, key = old.location
        bucket = self._buckets[name]
        body = canonical_json({"version": 1, "namespace": self._namespace, "uid": self._uid})
        etag = old.etag
        try:
            is_written = bucket.put_over(key, body, etag) if etag else bucket.put_new(key, body)
        except StoreRefused as error:  # a policy for an earlier release need not allow this key
            log.info("series %s: cannot store its claim: %s", self._name, error)
            return
        # A store that rejects the write although nothing has changed is reported by the step.
        if not is_written and bucket.etag(key) != etag:
            raise Conflict


def _precedes(other: Json, series: Json) -> bool:
    """Whether ``other`` has run, and goes first if both have."""
    if not _has_run(other):
        return False
    return not _has_run(series) or _rank(other) < _rank(series)


def _has_run(series: Json) -> bool:
    status = series.get("status", {})
    reason, _ = succeeded(status)
    return "round" in status and reason != Reason.POINTER_TAKEN


def _rank(series: Json) -> tuple[bool, str, str]:
    """The oldest goes first, unless it was left behind when the training moved."""
    meta = series["metadata"]
    is_idle = is_over(series) or series["spec"].get("suspend", False)
    return is_idle, meta["creationTimestamp"], meta["namespace"]
