"""The steps of the upgrade test. run.py starts this module inside its cluster.

1. The earlier release runs a FedAdam series to its end, as the reference.
2. It runs the same series again until round 2 has a plan and one finished shard. A proxy withholds
   the records of the other shards, so only new invocations can finish them.
3. ``helm upgrade --reuse-values`` installs this checkout, which finishes the series.
4. Every model and state vector must equal the reference; see outputs.py. Both series use the client
   library of the earlier release.
5. With the earlier reducer image pinned, a round that needs the current one is reported.
"""

import hashlib
import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import numpy as np
import safetensors.numpy
import yaml
from support.chart import CHART, ROOT, helm
from support.cluster import Api, kubectl, pin_test_cluster
from support.e2e.federation import Store
from support.e2e.namespace import Namespace
from support.e2e.private_cluster import PrivateCluster
from support.e2e.release import Release, image
from support.e2e.s3_proxy import S3Proxy, own_address
from support.e2e.training import CLIENTS, model_key, series_manifest, upload_initial_model
from support.e2e.waiting import wait_for
from support.earlier_release import RELEASE
from upgrade.outputs import differences, fingerprints

from gradsharding import __version__
from gradsharding.verification.verify import verify

EARLIER_VERSION = "0.1.0"
ROUNDS, INTERRUPTED, SHARDS, MODEL_MIB = 3, 2, 3, 16
SECONDS = 600
"""The limit for each wait, which only ends a hanging run."""
STARTED = time.monotonic()


def report(message):
    print(f"{time.monotonic() - STARTED:4.0f} s  {message}", flush=True)


def expect(what, actual, expected):
    assert actual == expected, f"{what}: expected {expected!r:.1000}, got {actual!r:.1000}"


class Scenario:
    """One release in one cluster, first installed from the source tree ``earlier``."""

    def __init__(self, stack, earlier, operator_image, reducer_image):
        self.earlier = Path(earlier)
        self.operator_image, self.reducer_image = operator_image, reducer_image
        keys = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
        region = os.environ.get("AWS_REGION", "us-east-1")
        self.store = Store(os.environ["MINIO_ENDPOINT"], keys, region)
        self.proxy = S3Proxy(self.store.address, own_address(self.store.endpoint))
        stack.callback(self.proxy.close)
        self.api = stack.enter_context(closing(Api()))
        self.namespace = Namespace(self.api, keys, "upgrade")
        self.release = Release([self.namespace.name], [self.proxy.host])

    def run(self):
        self.release.install(wait=False, chart=self.earlier / "helm/gradsharding")
        wait_for("the operator is ready", self.is_operator_ready, SECONDS, every=1)
        self.check_crds(self.earlier)
        report(f"Installed {RELEASE}")

        reference = self.store.federation(via=self.proxy.endpoint)
        with self.series(reference, "reference"):
            pass
        report(f"The reference series finished {ROUNDS} rounds on {RELEASE}")

        upgraded = self.store.federation(via=self.proxy.endpoint)
        withheld, completion = self.hold_round(upgraded)
        with self.series(upgraded, "upgraded"):
            plan = self.upgrade_during_round(upgraded, withheld, completion)
        report(f"The upgraded series finished, followed by clients of {RELEASE}")
        self.check_new_rounds(upgraded, plan)

        expected = fingerprints(reference.bucket, ROUNDS)
        expect("differing files", differences(expected, fingerprints(upgraded.bucket, ROUNDS)), [])
        report(f"All {len(expected)} models and state vectors equal the reference bit for bit")
        self.check_outdated_image()

    def is_operator_ready(self):
        path = f"apis/apps/v1/namespaces/{self.release.namespace}/deployments/{self.release.name}"
        return self.api.get(path)["status"].get("readyReplicas")

    @contextmanager
    def series(self, federation, name):
        """Start a series with clients of the earlier release. On exit, wait until it finishes."""
        upload_initial_model(federation, MODEL_MIB)
        function = {"shards": SHARDS, "maxConcurrency": SHARDS, "timeoutSeconds": SECONDS}
        self.namespace.apply(series_manifest(federation, name, ROUNDS, function))
        path = (self.earlier / "operator", self.earlier / "reducer_image", ROOT / "tests")
        arguments = (self.store.endpoint, self.store.region, federation.name)
        with subprocess.Popen(
            [sys.executable, "-m", "upgrade.clients", *arguments],
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path))},
            stdout=subprocess.PIPE,
        ) as clients:
            try:
                yield
                output = clients.communicate(timeout=SECONDS)[0]
            finally:
                clients.kill()
        expect("the clients' exit status", clients.returncode, 0)
        seen = json.loads(output)
        assert Path(seen["library"]).is_relative_to(self.earlier), seen["library"]
        uploads = [[number + 1, client] for number in range(ROUNDS) for client in range(CLIENTS)]
        expect("uploads as [round, client]", seen["uploads"], uploads)
        last = hashlib.sha256(federation.bucket.get(model_key(ROUNDS))).hexdigest()
        expect("the clients' final model", seen["model"], last)
        self.namespace.kubectl("wait", "--for=condition=Succeeded", f"aggseries/{name}")

    def hold_round(self, federation):
        """Hold the first invocation's record of all shards but 0, and the round's completion."""
        prefix, first_urls = f"/{federation.name}/training/{INTERRUPTED}/", {}

        def is_withheld(request):
            return (
                request.is_record
                and request.key.startswith(prefix)
                and "/shards/0/" not in request.key
                and first_urls.setdefault(request.key, request.query) == request.query
            )

        def is_completion(request):
            return request.is_complete and request.key.startswith(prefix)

        return self.proxy.hold(is_withheld), self.proxy.hold(is_completion)

    def upgrade_during_round(self, federation, withheld, completion):
        """Upgrade while a round is partly reduced. Return the digest of the round's plan."""
        bucket, folder = federation.bucket, f"{model_key(INTERRUPTED)}.round/"

        def stored(part):
            return {o.key: bucket.get(o.key) for o in bucket.list(folder) if part in o.key}

        def reducers():
            records = map(json.loads, stored("/shards/").values())
            return {record["shard"]: record["reducer"].partition("+")[0] for record in records}

        wait_for(
            "the records of the unfinished shards are held",
            lambda: len({request.key for request in withheld.requests}) == SHARDS - 1,
            SECONDS,
        )
        expect("finished shards", wait_for("a record", reducers, SECONDS), {0: EARLIER_VERSION})
        plans = stored("/plan.json")
        (plan,) = plans.values()
        report(f"Round {INTERRUPTED} has a plan and 1 of {SHARDS} shards: upgrading")

        self.upgrade("--reuse-values", self.reducer_image)
        self.check_crds(ROOT)
        report("The operator and both CRDs are upgraded")

        completion.wait(seconds=SECONDS)
        expect("stored plans", stored("/plan.json"), plans)
        versions = dict.fromkeys(range(SHARDS), __version__) | {0: EARLIER_VERSION}
        expect("reducer versions by shard", reducers(), versions)
        report(f"Round {INTERRUPTED} kept its plan; reducer versions by shard: {versions}")
        completion.release()
        return hashlib.sha256(plan).hexdigest()

    def upgrade(self, values_flag, reducer_image):
        """Upgrade to this checkout's chart, setting only the image tags."""
        tags = (
            f"image.tag={image(self.operator_image)['tag']},"
            f"functions.image.tag={image(reducer_image)['tag']}"
        )
        helm(
            "upgrade", self.release.name, CHART, "-n", self.release.namespace, values_flag,
            "--set-string", tags, "--wait", f"--timeout={SECONDS}s", timeout=SECONDS + 60,
        )  # fmt: skip
        images = [pod["spec"]["containers"][0]["image"] for pod in self.release.pods()]
        expect("operator pods", images, [self.operator_image])

    def check_crds(self, source):
        """Check that the cluster serves the fields and descriptions of a source tree's CRDs."""
        for plural in ("aggregationrounds", "aggregationseries"):
            wanted = yaml.safe_load((source / f"helm/gradsharding/files/{plural}.yaml").read_text())
            name = wanted["metadata"]["name"]
            served = self.api.get(f"apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}")
            expect(f"differing fields of {name}", differences(fields(wanted), fields(served)), [])

    def check_new_rounds(self, federation, plan):
        """Check which release committed each round, and which pods reduced the last one."""
        manifests = {n: federation.document(model_key(n)) for n in range(1, ROUNDS + 1)}
        expect(
            "operator versions by round",
            {n: manifest["versions"]["gradsharding"] for n, manifest in manifests.items()},
            {n: EARLIER_VERSION if n < INTERRUPTED else __version__ for n in manifests},
        )
        expect("the committed plan", manifests[INTERRUPTED]["plan"]["sha256"], plan)
        pods = self.api.get(f"api/v1/namespaces/{self.namespace.name}/pods")["items"]
        images = {pod["metadata"]["name"]: pod["spec"]["containers"][0]["image"] for pod in pods}
        used = {a["request_id"] for a in manifests[ROUNDS]["attempts"] if a["outcome"] == "Done"}
        expect("function images", {images.get(pod) for pod in used}, {self.reducer_image})
        for key in map(model_key, manifests):
            expect(
                f"verify {key}", verify(federation.bucket, federation.bucket, key).difference, None
            )
            wait_for(f"cleanup of {key}", lambda key=key: federation.is_clean(key), SECONDS)

    def check_outdated_image(self):
        """Pin the earlier reducer, and run a round with normalization statistics."""
        outdated = os.environ["E2E_REDUCER_IMAGE"]
        self.upgrade("--reset-then-reuse-values", outdated)
        federation = self.store.federation(via=self.proxy.endpoint)
        model = {"norm.running_var": np.ones(8, np.float32), "norm.weight": np.ones(8, np.float32)}
        federation.bucket.put("base.safetensors", safetensors.numpy.save(model))
        for client in range(CLIENTS):
            federation.put(f"updates/client-{client}.safetensors", model, 10)
        round_ = federation.manifest(
            "outdated",
            aggregation={"method": "FedAdam", "base": {"key": "base.safetensors"}},
            output_statePrefix="state/",
        )
        self.namespace.apply(round_)
        message = self.namespace.until("outdated", "FunctionOutdated", SECONDS)[2]
        for part in (outdated, "task.treatments", "functions.image"):
            assert part in message, f"{part!r} is missing from {message!r}"
        report(f"A pinned reducer image is reported: {message}")

    def print_state(self):
        for command in (
            ("get", "pods,ksvc,aggseries,agground", "--all-namespaces", "-o", "wide"),
            ("-n", self.namespace.name, "describe", "agground"),
            ("-n", self.release.namespace, "logs", f"deployment/{self.release.name}", "--tail=60"),
        ):
            print(kubectl(*command, check=False).stdout[-8000:], file=sys.stderr)


def fields(crd):
    """Map the path of every field in a CRD's schema to its description."""

    def walk(path, schema):
        yield path, schema.get("description", "")
        for name, child in schema.get("properties", {}).items():
            yield from walk(f"{path}.{name}", child)
        if "items" in schema:
            yield from walk(f"{path}[]", schema["items"])

    (version,) = crd["spec"]["versions"]
    return dict(walk("", version["schema"]["openAPIV3Schema"]))


def main(*arguments):
    PrivateCluster.current()  # raises on any cluster that run.py did not start
    pin_test_cluster()
    with ExitStack() as stack:
        scenario = Scenario(stack, *arguments)
        try:
            scenario.run()
        except Exception:
            scenario.print_state()
            raise


if __name__ == "__main__":
    main(*sys.argv[1:])
