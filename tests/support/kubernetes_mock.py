"""A small Kubernetes API server built on KMock.

KMock parses requests and serves discovery. This module adds what the operator
relies on: resource versions, generations, JSON patch tests, the status subresource, finalizers and
resumable watches. It runs in its own thread, so tests are plain synchronous functions.
"""

import asyncio
import copy
import json
import threading
import time
import uuid
from datetime import UTC, datetime

import jsonpatch
import kmock

ROUNDS = "aggregationrounds"
SERIES = "aggregationseries"
KINDS = {ROUNDS: "AggregationRound", SERIES: "AggregationSeries"}
"""The project's kinds, which have a status subresource."""
NAMESPACE = "default"
LIMIT = 30.0
"""Timeout in seconds for conditions that tests wait for."""


class Api(kmock.KubernetesScaffold):
    """Request handlers backed by a Cluster."""

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        self.cluster = None
        self.history = []
        for plural, kind in KINDS.items():
            self.resources[f"gradsharding.dev/v1alpha1/{plural}"] = kmock.ResourceInfo(
                namespaced=True,
                kind=kind,
                singular=kind.lower(),
                verbs=["get", "list", "watch", "create", "patch", "delete"],
                subresources=["status"],
            )
        for name in ("namespaces", "events", "secrets"):
            self.resources[f"v1/{name}"] = kmock.ResourceInfo(
                namespaced=name != "namespaces", verbs=["get", "list", "watch"]
            )
        for name in ("list", "watch", "fetch", "create", "update", "delete"):
            self.fallback[kmock.action(name)] << getattr(self, f"_serve_{name}")

    async def _handle(self, request):
        """Keep finished requests from KMock, which would match them all again for each new one."""
        self.history.append(request)
        try:
            return await super()._handle(request)
        finally:
            self._requests[:] = [other for other in self._requests if other is not request]

    def _serve_list(self, request):
        cluster = self.cluster
        if not self._known(request):
            raise kmock.KubernetesResourceNotFoundError()
        with cluster.changed:
            plural = request.resource.plural
            bodies = [body for (kind, _, _), body in cluster.objects.items() if kind == plural]
            return {
                "metadata": {"resourceVersion": str(cluster.version)},
                "items": copy.deepcopy(_selected(bodies, request)),
            }

    def _known(self, request):
        return request.resource in list(self.resources) or any(
            plural == request.resource.plural for plural, _, _ in self.cluster.objects
        )

    async def _serve_watch(self, request):
        yield b""
        seen, cluster = int(request.params.get("resourceVersion", 0)), self.cluster
        age = cluster.age
        while cluster.age == age:
            wake = cluster.wake
            with cluster.changed:
                pending = [
                    event
                    for event in cluster.events
                    if event[0] > seen and event[1] == request.resource.plural
                ]
                if cluster.are_watches_held:
                    pending = []
            for version, _, kind, body in pending:
                seen = version
                if request.namespace in (None, body["metadata"]["namespace"]):
                    yield {"type": kind, "object": body}
            await wake.wait()

    def _serve_fetch(self, request):
        if request.namespace in self.cluster.forbidden:
            raise kmock.KubernetesError(403, "Forbidden", "no Role in this namespace")
        return self.cluster.get(request.resource.plural, request.namespace, request.name)

    def _serve_create(self, request):
        if "dryRun" in request.params:
            return request.data
        return self.cluster.create(request.resource.plural, request.namespace, request.data)

    def _serve_update(self, request):
        self.cluster.before_write(request)
        return self.cluster.patch(
            request.resource.plural,
            request.namespace,
            request.name,
            request.data,
            subresource=request.subresource,
        )

    def _serve_delete(self, request):
        uid = ((request.data or {}).get("preconditions") or {}).get("uid")
        return self.cluster.delete(request.resource.plural, request.namespace, request.name, uid)


class Cluster:
    """The objects of one API server. All methods may be called from any thread."""

    def __init__(self, clock=time.time):
        self.clock = clock
        self.wait_seconds = LIMIT
        self.changed = threading.Condition(threading.RLock())
        self.objects = {}
        self.events = []
        """Watch events as (version, plural, type, object)."""
        self.version = 100
        self.age = 0
        """Incremented to end all current watches."""
        self.are_watches_held = False
        self.api = Api()
        self.api.cluster = self
        self.before_write = lambda request: None
        self.forbidden = set()
        """The namespaces whose objects cannot be fetched."""
        self.wake = None
        self.url = ""
        self._loop = None
        self._stop = None
        started = threading.Event()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._serve(started)), name="api server"
        )
        self._thread.start()
        assert started.wait(LIMIT)

    async def _serve(self, started):
        self._loop, self._stop, self.wake = (
            asyncio.get_running_loop(),
            asyncio.Event(),
            asyncio.Event(),
        )
        async with self.api, kmock.Server(self.api) as server:
            self.url = str(server.url).rstrip("/")
            started.set()
            await self._stop.wait()

    def close(self):
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(LIMIT)
        assert not self._thread.is_alive()

    def kubeconfig(self):
        """Return a kubeconfig as JSON, which is valid YAML."""
        return json.dumps({
            "current-context": "mock",
            "contexts": [{"name": "mock", "context": {"cluster": "mock", "user": "mock", "namespace": NAMESPACE}}],
            "clusters": [{"name": "mock", "cluster": {"server": self.url}}],
            "users": [{"name": "mock", "user": {"token": "mock"}}],
        })  # fmt: skip

    # API server operations

    def get(self, plural, namespace, name):
        with self.changed:
            try:
                return copy.deepcopy(self.objects[plural, namespace, name])
            except KeyError:
                raise kmock.KubernetesObjectNotFoundError(details={"name": name}) from None

    def all(self, plural):
        with self.changed:
            return [
                copy.deepcopy(body) for (kind, _, _), body in self.objects.items() if kind == plural
            ]

    def create(self, plural, namespace, body):
        with self.changed:
            body = copy.deepcopy(body)
            meta = body.setdefault("metadata", {})
            meta.setdefault("name", f"{meta.get('generateName', '')}{uuid.uuid4().hex[:5]}")
            if (plural, namespace, meta["name"]) in self.objects:
                raise kmock.KubernetesError(409, "AlreadyExists", f"{meta['name']} already exists")
            meta |= {
                "namespace": namespace,
                "uid": str(uuid.uuid4()),
                "generation": 1,
                "creationTimestamp": self._now(),
            }
            if plural in KINDS:
                body.pop("status", None)
            self._put("ADDED", plural, body)
            return copy.deepcopy(body)

    def patch(self, plural, namespace, name, changes, subresource=None):
        with self.changed:
            old = self.get(plural, namespace, name)
            wanted = isinstance(changes, dict) and changes.get("metadata", {}).get(
                "resourceVersion"
            )
            if wanted and wanted != old["metadata"]["resourceVersion"]:
                raise kmock.KubernetesError(409, "Conflict", "the object has been modified")
            try:
                new = (
                    jsonpatch.apply_patch(old, changes)
                    if isinstance(changes, list)
                    else _merge(old, changes)
                )
            except (jsonpatch.JsonPatchConflict, jsonpatch.JsonPatchTestFailed) as error:
                raise kmock.KubernetesError(422, "Invalid", str(error)) from None
            if plural in KINDS:
                kept = old if subresource == "status" else new
                new = {**kept, "status": (new if subresource == "status" else old).get("status")}
                new = {key: value for key, value in new.items() if value is not None}
            if not new["metadata"].get("finalizers", True):
                del new["metadata"]["finalizers"]
            if new == old:
                return old
            if new.get("spec") != old.get("spec"):
                new["metadata"]["generation"] += 1
            gone = "deletionTimestamp" in new["metadata"] and "finalizers" not in new["metadata"]
            self._put("DELETED" if gone else "MODIFIED", plural, new)
            return copy.deepcopy(new)

    def delete(self, plural, namespace, name, uid=None):
        with self.changed:
            body = self.get(plural, namespace, name)
            if uid is not None and uid != body["metadata"]["uid"]:
                raise kmock.KubernetesError(409, "Conflict", "another object has the name now")
            if "finalizers" not in body["metadata"]:
                self._put("DELETED", plural, body)
            elif "deletionTimestamp" not in body["metadata"]:
                body["metadata"]["deletionTimestamp"] = self._now()
                self._put("MODIFIED", plural, body)
            return body

    def _put(self, kind, plural, body):
        self.version += 1
        body["metadata"]["resourceVersion"] = str(self.version)
        key = (plural, body["metadata"]["namespace"], body["metadata"]["name"])
        if kind == "DELETED":
            del self.objects[key]
        else:
            self.objects[key] = copy.deepcopy(body)
        self.events.append((self.version, plural, kind, copy.deepcopy(body)))
        self.changed.notify_all()
        self._loop.call_soon_threadsafe(self._wake_all)

    def end_watches(self):
        """Close all watches, as an API server does periodically."""
        self.age += 1
        self._loop.call_soon_threadsafe(self._wake_all)

    def hold_watches(self):
        """Let requests work, but have the watches report nothing until ``release_watches``."""
        self.are_watches_held = True

    def release_watches(self):
        self.are_watches_held = False
        self._loop.call_soon_threadsafe(self._wake_all)

    def _wake_all(self):
        self.wake.set()
        self.wake = asyncio.Event()

    def _now(self):
        return datetime.fromtimestamp(self.clock(), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

    # Queries for tests

    def wait(self, condition, what="a condition"):
        """Re-evaluate ``condition()`` after each change until it is true; return its value."""
        deadline = time.monotonic() + self.wait_seconds
        with self.changed:
            while not (value := condition()):
                left = deadline - time.monotonic()
                assert left > 0, f"missed {what}: {json.dumps(self.all(ROUNDS), indent=1)}"
                self.changed.wait(min(left, 0.05))
            return value

    def history(self, name):
        """All versions of a round, oldest first."""
        with self.changed:
            return [
                body
                for _, plural, _, body in self.events
                if plural == ROUNDS and body["metadata"]["name"] == name
            ]

    def watches(self):
        """Count the watches of rounds opened so far."""
        return sum(
            r.action is kmock.action.WATCH and r.resource.plural == ROUNDS
            for r in list(self.api.history)
        )

    def writes(self):
        """(method, plural, subresource) of all writing requests."""
        return [
            (str(request.method.value), request.resource.plural, request.subresource)
            for request in list(self.api.history)
            if request.resource is not None
            and request.method.value in ("POST", "PUT", "PATCH", "DELETE")
        ]

    def statuses(self, plural=ROUNDS):
        """Return the distinct consecutive statuses stored for a kind, excluding rejected writes."""
        with self.changed:
            bodies = [body for _, of, _, body in self.events if of == plural]
        found = []
        for body in bodies:
            status = body.get("status")
            if status and (not found or found[-1] != status):
                found.append(status)
        return found


def _selected(bodies, request):
    """Filter objects by namespace, name and an equality-based label selector."""
    params = request.params or {}
    if request.namespace is not None:
        bodies = [body for body in bodies if body["metadata"]["namespace"] == request.namespace]
    field, _, name = params.get("fieldSelector", "").partition("=")
    if field == "metadata.name":
        bodies = [body for body in bodies if body["metadata"]["name"] == name]
    wanted = dict(term.split("=") for term in params.get("labelSelector", "").split(",") if term)
    return [body for body in bodies if wanted.items() <= body["metadata"].get("labels", {}).items()]


def _merge(old, changes):
    """JSON merge patch."""
    if not isinstance(changes, dict):
        return changes
    new = dict(old) if isinstance(old, dict) else {}
    for key, value in changes.items():
        if value is None:
            new.pop(key, None)
        else:
            new[key] = _merge(new.get(key), value)
    return new
