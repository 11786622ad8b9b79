"""A Knative platform with a scripted API and function."""

import copy
import json
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from types import SimpleNamespace

import aiohttp
from aiohttp import web
from kubernetes.aio.client import (
    ApiException,
)

from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding._coordinator.platforms.knative.functions import KnativeFunctions
from gradsharding._coordinator.platforms.knative.platform import KnativePlatform
from gradsharding._coordinator.platforms.knative.service import PodSettings
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming
from gradsharding_reducer.task import (
    UPDATE,
    Extent,
    Outcome,
    Part,
    ReduceResult,
    Source,
    SourceObject,
)

FUNCTION = FunctionSpec(256, 300, 2, 2, ("http://minio.storage.svc:9000",))
RESULT = ReduceResult("round", 1, 0, "plan", Outcome.DONE, bytes_read=7).to_json()


def refusal(status, message="", **details):
    error = ApiException(status=status)
    error.body = json.dumps({"message": message, "details": details})
    return error


def refuse_zero_scale(verb, manifest):
    """Respond as Knative's webhook does by default: see validateInitialScale in Serving 1.24."""
    if verb not in ("create", "patch"):
        return
    scale = "autoscaling.knative.dev/initial-scale"
    if manifest["spec"]["template"]["metadata"]["annotations"][scale] == "0":
        raise refusal(
            400,
            'admission webhook "validation.webhook.serving.knative.dev" denied the request: '
            "validation failed: invalid value: 0: "
            f"spec.template.metadata.annotations.{scale}=0 not allowed by cluster",
        )


class Api:
    """A fake KnativeApi. ``refuse(verb, manifest)`` may raise; ``url`` is the function's address."""

    def __init__(self, url=""):
        self.url = url
        self.services = {}
        self.pods = []
        self.revision = {}
        self.warnings = []
        self.secrets = set()
        self.calls = []
        self.refuse = lambda verb, manifest: None

    async def get_service(self, namespace, name):
        self.calls.append("get")
        self.refuse("get", None)
        if name not in self.services:
            raise refusal(404, "not found", name=name)
        return copy.deepcopy(self.services[name])

    async def get_revision(self, namespace, name):
        self.refuse("get revision", None)
        return self.revision

    async def list_warnings(self, namespace, name):
        self.refuse("list warnings", None)
        return self.warnings

    async def create_service(self, manifest):
        self.calls.append("create")
        self.refuse("create", manifest)
        return self._store(manifest, {"resourceVersion": "1", "generation": 1})

    async def validate_service(self, manifest):
        self.calls.append("validate")
        self.refuse("create", manifest)

    async def patch_service(self, namespace, name, patch):
        self.calls.append("patch")
        self.refuse("patch", patch)
        before = self.services[name]["metadata"]
        return self._store(patch, {"resourceVersion": "2", "generation": before["generation"] + 1})

    def _store(self, manifest, meta):
        status = {
            "address": {"url": self.url},
            "observedGeneration": meta["generation"],
            "conditions": [{"type": "RoutesReady", "status": "True"}],
        }
        body = {**copy.deepcopy(manifest), "status": status}
        body["metadata"] |= {"creationTimestamp": datetime.now(UTC).isoformat()} | meta
        self.services[body["metadata"]["name"]] = body
        return copy.deepcopy(body)

    async def delete_service(self, service):
        self.calls.append("delete")
        del self.services[service["metadata"]["name"]]

    async def lacks_secret(self, namespace, name):
        return name not in self.secrets

    async def list_pods(self, namespace, service):
        return self.pods

    async def delete_pod(self, namespace, name):
        self.calls.append(f"delete {name}")

    async def drain_pod(self, namespace, name):
        self.calls.append(f"drain {name}")
        self.refuse("drain", None)


class Task:
    """The subset of ReduceTask that the platform uses."""

    def __init__(self, round_="round", body=b"{}"):
        self.round, self.shard, self.body = round_, 3, body
        source = Source(UPDATE, 1, (SourceObject("url", "etag"),), (Extent(0, 4, 0, 8),))
        self.sources, self.parts = (source, source), (Part(0, 1, 0, 4, "url"),)

    def to_json(self):
        return self.body


QUICK = KnativeTiming(batch=0.0, oom_report=0.0, inspection=0.01)


@asynccontextmanager
async def world(handler=None, ready=True, timing=QUICK):
    """Yield the API, the shared functions and a platform factory. ``handler`` is the function."""
    server = None
    api = Api("http://127.0.0.1:1/")
    if handler is not None:
        server = web.ServerRunner(web.Server(handler))
        await server.setup()
        await web.TCPSite(server, "127.0.0.1", 0).start()
        api.url = f"http://127.0.0.1:{server.addresses[0][1]}/"
    async with aiohttp.ClientSession() as session:
        functions = KnativeFunctions(api, session, PodSettings("image"), timing=timing)

        async def make(uid="u"):
            platform = KnativePlatform(
                functions, "ns", {"kind": "AggregationRound", "name": "r", "uid": uid}
            )
            if ready:
                await platform.prepare(FUNCTION)
            return platform

        yield SimpleNamespace(api=api, functions=functions, make=make)
    if server is not None:
        await server.cleanup()
