"""Measure a round on one, two and three Kubernetes workers of limited bandwidth.

    make bench-workers    # creates a kind cluster, measures, and deletes the cluster
    make bench-workers CLUSTER=NAME ARGS="--clients 2 --repeats 1"    # on an existing one

The target passes ARGS to `python -m benchmarks workers`, and names the cluster in its environment.

Six warm reducers are spread evenly over the workers. MinIO, Knative and the operator run on the control plane, which
has no limit. A round is timed from its creation until its status reports success.
"""

from __future__ import annotations

import os
import time
import uuid
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from harness.arguments import parser_for, positive
from harness.layouts import Layout
from harness.specs import round_document
from harness.updates import Workload, verified_digest
from kubernetes import client, config
from suites.many_series.release import Release
from suites.many_series.store import Store
from suites.many_series.workload import REGION, SECRET_NAME
from suites.micro.recording import add_output_option, record, save
from suites.workers import nodes
from suites.workers.watcher import TIMEOUT_SECONDS, RoundWatcher

from gradsharding.planning.sizing.memory import MIN_PART

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

DEFAULT = {"workers": 3, "clients": 4, "rate": 5, "repeats": 3}
SHARDS = 6
"""Divisible by each number of workers."""
_EVEN_SPREAD = {
    "maxSkew": 1,
    "topologyKey": "kubernetes.io/hostname",
    "whenUnsatisfiable": "DoNotSchedule",
    "nodeTaintsPolicy": "Honor",  # or a cordoned node would count as an empty one
    "labelSelector": {"matchLabels": {"app.kubernetes.io/component": "reducer"}},
}
_VALUES = {
    "operator.nodeSelector": {nodes.CONTROL_PLANE: ""},
    "operator.tolerations": [{"key": nodes.CONTROL_PLANE, "effect": "NoSchedule"}],
    "functions.cpuRequest": "25m",
    "functions.topologySpreadConstraints": [_EVEN_SPREAD],
}


@dataclass
class Rounds:
    """Rounds over one workload, and their outputs so far."""

    store: Store
    work: Workload
    outputs: list[str] = field(default_factory=list)

    def measure(self, workers: Sequence[str], rate: int, repeats: int) -> dict[str, Any]:
        """Time rounds on these workers, each of which is limited to ``rate`` bytes per second."""
        unused = set(nodes.workers()) - set(workers)
        with nodes.cordoned(unused), _installed(self.store) as namespace:
            self._warm_up(namespace)
            with nodes.limited(workers, rate):
                seconds = [self._round(namespace).run()[-1]["seconds"] for _ in range(repeats)]
                downloaded = [nodes.downloaded(node) // repeats for node in workers]
        print(f"{len(workers)} workers: {seconds} s, {downloaded} bytes per round", flush=True)
        check_limit(self.work.form_bytes("updates"), rate, downloaded, min(seconds))
        return {"workers": len(workers), "seconds": seconds, "downloaded_bytes": downloaded}

    def _warm_up(self, namespace: str) -> None:
        """Run rounds until all reducers are ready. Without work, Knative would stop them."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self._round(namespace).run()[-1]["ready"] < SHARDS:
            if time.monotonic() > deadline:
                raise SystemExit(
                    f"The workers did not start {SHARDS} reducers: check their memory."
                )
            time.sleep(3)

    def _round(self, namespace: str) -> RoundWatcher:
        name = f"round-{len(self.outputs)}"
        self.outputs.append(f"out/{name}.safetensors")
        store = {
            "endpoint": self.store.endpoint,
            "region": REGION,
            "credentialsSecretName": SECRET_NAME,
        }
        document = round_document(
            self.work,
            store=store,
            bucket=self.store.bucket.name,
            output={"key": self.outputs[-1]},
            memory_mib=128,
            shards=SHARDS,
            function={"timeoutSeconds": 600},  # the most that Knative allows by default
        )
        return RoundWatcher(namespace, document | {"metadata": {"name": name}})


def check_limit(update_bytes: int, rate: int, downloaded: Sequence[int], seconds: float) -> None:
    """Exit unless each worker downloaded its share of the updates, and no faster than ``rate``."""
    share = update_bytes // len(downloaded)
    if min(downloaded) < 0.95 * share:
        raise SystemExit(f"Each worker should download {share} bytes, but they got {downloaded}.")
    if seconds < share / rate:
        raise SystemExit(f"The limit has no effect: a worker read {share} bytes in {seconds} s.")


def _unique_name() -> str:
    return f"workers-{uuid.uuid4().hex[:8]}"


@contextmanager
def _installed(store: Store) -> Iterator[str]:
    """Install the chart in a new namespace, so that new reducers are scheduled."""
    name = _unique_name()
    release = Release(os.environ["E2E_CONTEXT"], name)
    release.create_namespace()
    try:
        operator = os.environ["E2E_OPERATOR_IMAGE"]
        reducer = os.environ["E2E_REDUCER_IMAGE"]
        release.install(operator, reducer, store.endpoint, store.keys, _VALUES)
        yield name
    finally:
        release.remove()


def measure(workers: int, clients: int, rate: int, repeats: int) -> dict[str, Any]:
    """Time the rounds on each number of workers, and check their outputs."""
    available = nodes.workers()
    if len(available) < workers:
        raise SystemExit(f"The cluster has {len(available)} workers: lower --workers.")
    feature = {"data": {"kubernetes.podspec-topologyspreadconstraints": "enabled"}}
    client.CoreV1Api().patch_namespaced_config_map("config-features", "knative-serving", feature)
    work = Workload(Layout("flat", (("weight", (SHARDS * MIN_PART // 4,)),)), clients)
    keys = (os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
    store = Store(os.environ["MINIO_ENDPOINT"], keys, _unique_name())
    store.create()
    try:
        work.upload_updates(store.bucket)
        rounds = Rounds(store, work)
        rows = [
            rounds.measure(available[:count], rate * 10**6, repeats)
            for count in range(1, workers + 1)
        ]
        return {
            "model_bytes": work.layout.size,
            "shards": SHARDS,
            "sha256": verified_digest(work, store.bucket, rounds.outputs),
            "load": round(os.getloadavg()[1], 1),
            "rounds": rows,
        }
    finally:
        store.remove()


def main() -> None:
    """Measure the rounds and save the result."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    default = "(default: %(default)s)"
    add("--workers", type=int, choices=(1, 2, 3), help=f"the most workers {default}")
    add("--clients", type=positive, metavar="N", help=f"number of updates {default}")
    add("--rate", type=positive, metavar="MB", help=f"MB/s per worker and direction {default}")
    add("--repeats", type=positive, metavar="N", help=f"rounds per number of workers {default}")
    add_output_option(parser)
    parser.set_defaults(**DEFAULT)
    options = parser.parse_args()
    cluster = os.environ.get("E2E_PRIVATE_CLUSTER")
    if not cluster or os.environ.get("E2E_CONTEXT") != f"kind-{cluster}":
        parser.error("this changes the nodes of a cluster: start it with `make bench-workers`")
    config.load_kube_config(os.environ["KUBECONFIG"], os.environ["E2E_CONTEXT"])
    workload = {name: getattr(options, name) for name in DEFAULT}
    run = record(measure(**workload), **workload)
    save("workers", run, options.output, workload == DEFAULT)
