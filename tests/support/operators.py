"""Run the real operator, including Kopf, in a thread against a mock API server and memory store."""

import asyncio
import base64
import http.client
import logging
import threading
import time
from contextvars import ContextVar

from kopf._cogs.clients import auth
from support.inline_platform import InlinePlatform
from support.kubernetes_mock import LIMIT, NAMESPACE, ROUNDS, Cluster
from support.memory_store import MemoryStore
from support.round_kit import OUTPUT, assert_mean, document, keys_under, manifest, tensors, upload

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.knative.service import PodSettings
from gradsharding._coordinator.rounds.state.output import read_output
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._shared.store.checks.shielding import Shielding
from gradsharding.kube import main
from gradsharding.kube.handlers import NextPass
from gradsharding.kube.rounds.status import is_terminal
from gradsharding.kube.runtime.settings import Settings
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.wiring import OperatorWiring, wire
from gradsharding_reducer.invocation.cancellation import Cancellation

MIN_PART = 4096
SMALL = Tuning(min_part=MIN_PART)
FAST = OperatorTiming(
    error_retry=0.05, error_retry_max=0.05, wait=0.1, write_retry=0.05, ending=2.0
)
"""Operator intervals shortened for tests."""
KEYS = {"accessKey": "access-1", "secretKey": "secret-1"}


class Crash(BaseException):
    """Simulates process death; a BaseException, so that no handler catches it."""


class Connections(auth.APIContext):
    """Track Kopf's API sessions, so that the operator's thread can close them all.

    Kopf closes its session before its last task has ended, and that task may open another.
    """

    opened = ContextVar("opened")

    def __init__(self, info):
        super().__init__(info)
        self.opened.get().append(self)


class World:
    """A cluster, a store, operators, and a clock that tests can advance with ``ahead``."""

    def __init__(self, monkeypatch, tmp_path):
        self.ahead = 0.0
        self.cluster = Cluster(self.now)
        self.store = MemoryStore(min_part=MIN_PART)
        self.bucket = self.store.bucket("federation")
        self.operators = []
        self.script = None
        """As in InlinePlatform."""
        self.timing, self.wiring = FAST, {}
        """Timing and wiring overrides for this world's operators."""
        kubeconfig = tmp_path / "kubeconfig"
        kubeconfig.write_text(self.cluster.kubeconfig())
        monkeypatch.setenv("KUBECONFIG", str(kubeconfig))
        monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
        monkeypatch.setattr(auth, "APIContext", Connections)
        self.secret("store", **KEYS)

    def now(self):
        return time.time() + self.ahead

    def close(self):
        for operator in self.operators:
            operator.stop()
        self.cluster.close()
        self.store.close()
        self.operators.clear()

    def operator(self, waits=False, **options):
        """Start an operator and wait for its watch, or with ``waits`` only for its HTTP server."""
        before = self.cluster.watches()
        operator = OperatorThread(self, waits=waits, **options)
        self.operators.append(operator)
        if waits:
            return operator
        self.cluster.wait(lambda: self.cluster.watches() > before, "the watch of the operator")
        return operator

    def secret(self, name, **data):
        """Create or replace a Secret."""
        body = {
            "data": {key: base64.b64encode(value.encode()).decode() for key, value in data.items()}
        }
        with self.cluster.changed:  # or an operator could find the Secret missing
            if ("secrets", NAMESPACE, name) in self.cluster.objects:
                self.cluster.delete("secrets", NAMESPACE, name)
            self.cluster.create("secrets", NAMESPACE, {"metadata": {"name": name}, **body})

    def upload(self, *numbers):
        """Upload deterministic client updates, one per number."""
        for number in numbers:
            upload(self.bucket, f"{number}.safetensors", tensors(number, 2400), 10 + number)

    def apply(self, name="round", **changes):
        """Create a round with ``changes`` as in round_kit.manifest. Its host is never resolved."""
        changes.setdefault(
            "store", {"endpoint": "http://store.svc:9000", "credentialsSecretName": "store"}
        )
        body = manifest(**changes)
        body["metadata"] = {"name": name}
        return self.cluster.create(ROUNDS, NAMESPACE, body)

    def patch(self, name="round", **spec):
        self.cluster.patch(ROUNDS, NAMESPACE, name, {"spec": spec})

    def delete(self, name="round"):
        self.cluster.delete(ROUNDS, NAMESPACE, name)

    def get(self, name="round"):
        return self.cluster.get(ROUNDS, NAMESPACE, name)

    def exists(self, name="round"):
        return (ROUNDS, NAMESPACE, name) in self.cluster.objects

    def condition(self, kind, name="round"):
        found = self.get(name).get("status", {}).get("conditions", [])
        return next((condition for condition in found if condition["type"] == kind), None)

    def wait_for(self, kind, status=None, reason=None, name="round"):
        """Wait for a matching condition and for a running round's finalizer; return the former."""

        def reached():
            found = self.condition(kind, name)
            same = found and (
                status in (None, found["status"]) and reason in (None, found["reason"])
            )
            return found if same else None

        condition = self.cluster.wait(reached, f"{kind} {status} {reason}")
        self.wait_for_finalizer(name)
        return condition

    def wait_for_finalizer(self, name="round"):
        """Wait until a round has its finalizer, or has ended and needs none.

        Kopf adds it while the round already runs, so a store operation or a status may come first.
        """

        def reached():
            body = self.get(name)
            return "finalizers" in body["metadata"] or is_terminal(body.get("status", {}))

        self.cluster.wait(reached, "the finalizer")

    def wait_for_end(self, status="True", reason=None, name="round"):
        """Wait until a round has ended and its finalizer is removed."""
        ended = self.wait_for("Succeeded", status, reason, name)
        self.cluster.wait(
            lambda: "finalizers" not in self.get(name)["metadata"], "the finalizer to go"
        )
        return ended

    def events(self, reason):
        return [event for event in self.cluster.all("events") if event["reason"] == reason]

    def check_success(self, numbers, name="round"):
        """Assert that the correct output and manifest exist, and nothing else."""
        assert_mean(self.bucket, [(tensors(number, 2400), 10 + number) for number in numbers])
        made = document(self.bucket)
        assert made["round"] == self.get(name)["metadata"]["uid"]
        assert read_output(self.bucket, OUTPUT).plan == (
            made["round"],
            made["plan"]["revision"],
            made["plan"]["sha256"],
        )
        self.check_nothing_left([OUTPUT, OUTPUT + ".manifest.json"])

    def check_nothing_left(self, but=()):
        left, uploads = keys_under(self.bucket, OUTPUT), self.bucket.list_uploads(OUTPUT)
        assert (left, uploads) == (list(but), []), (left, uploads)


class OperatorThread:
    """An operator that simulates a crash at store operation ``crash_at`` (counted from 0).

    ``on_operation(op, key)`` may raise. ``wiring`` overrides fields of OperatorWiring.
    """

    def __init__(
        self,
        world,
        crash_at=None,
        on_operation=None,
        namespaces=(NAMESPACE,),
        waits=False,
        timing=None,
        tuning=SMALL,
        wiring=(),
        common_labels=(),
        **settings,
    ):
        self.world = world
        self._wiring = OperatorWiring(
            **{
                "bucket": self._bucket,
                "choose_platform": self._choose_platform,
                "resolve": lambda host: [],
                "check_store": lambda bucket, prefix: None,
                "check_shielding": lambda *_: Shielding(),
                "clock": world.now,
                "timing": timing or world.timing,
                "round_timing": Timing(0.05, 0.05, 0.05, 0.001),
                "tuning": tuning,
                "exit_timeout": 0.5,
                **world.wiring,
                **dict(wiring),
            }
        )
        self.operations = []
        self.keys = None
        self._gone = Cancellation()
        self.crashed = threading.Event()
        self.operator = None
        self._crash_at, self._on_operation, self._namespaces = crash_at, on_operation, namespaces
        self._lock = threading.Lock()
        # A separate front on the shared data attributes operations to this operator.
        self.store = MemoryStore(min_part=MIN_PART, before=self._before)
        self.store.buckets, self.store.lock = world.store.buckets, world.store.lock
        settings.setdefault("allowed_endpoints", ("*.svc",))
        pods = PodSettings("image", common_labels=dict(common_labels))
        self._settings = Settings(pods, port=0, **settings)
        self._stop, self._ready = threading.Event(), threading.Event()
        self._error = None
        self._thread = threading.Thread(target=self._run, name="operator")
        self._thread.start()
        if waits:
            world.cluster.wait(
                lambda: self.operator is not None and self.operator.server is not None, "its port"
            )
        else:
            assert self._ready.wait(LIMIT)

    def _run(self):
        try:
            asyncio.run(self._live())
        except BaseException as error:  # noqa: BLE001 - stop() raises it
            self._error = error
        finally:
            self._ready.set()

    async def _live(self):
        opened = []
        Connections.opened.set(opened)
        try:
            await main.run(
                self._settings,
                self._namespaces,
                self._stop,
                self._ready,
                self._wiring,
                self._wire,
            )
        finally:
            for connections in opened:
                await connections.close()

    def _wire(self, *arguments):
        self.operator = wire(*arguments)
        return self.operator

    def _bucket(self, spec, name, keys, ca_pem, check_host):
        self.keys = keys
        return self.store.bucket(name, create=False)

    def _choose_platform(self, *_):
        """Run reducers in-process."""

        def platform(spec, namespace, owner):
            return InlinePlatform(self.store.origin, self.world.script, self._gone)

        return platform

    def _before(self, op, key):
        with self._lock:
            if self.crashed.is_set():
                raise Crash
            if len(self.operations) == self._crash_at:
                self.crashed.set()
                self._gone.cancel()
                raise Crash
            self.operations.append((op, key))
        if self._on_operation is not None:
            self._on_operation(op, key)

    def stop(self):
        """Stop as on SIGTERM, and fail if the operator hangs."""
        self._stop.set()
        self._thread.join(LIMIT)
        assert not self._thread.is_alive(), "the operator does not stop"
        self.store.close()
        error, self._error = self._error, None
        if error is not None and not self.crashed.is_set():
            raise error

    def until_idle(self):
        """Wait until the operator has dropped the reconcilers of all rounds."""
        self.world.cluster.wait(lambda: not self.operator.reconcilers, "the end of all reconcilers")

    def get(self, path):
        """Return the status and body of a request to the operator's HTTP server."""
        connection = http.client.HTTPConnection(
            "127.0.0.1", self.operator.server.addresses[0][1], timeout=LIMIT
        )
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    @property
    def passes(self):
        """The number of reconciliations so far, over all rounds."""
        return self.operator.metrics.registry.get_sample_value("gradsharding_pass_seconds_count")


def noise(records):
    """Return the warnings and errors logged, except routine ones that logs.py filters."""
    return [
        record.getMessage()
        for record in records
        if record.levelno >= logging.WARNING
        and record.name.startswith(("kopf", "gradsharding"))
        and not record.getMessage().endswith((NextPass.MARK, "is cancelled. Will escalate."))
    ]
