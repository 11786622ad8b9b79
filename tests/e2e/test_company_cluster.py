"""One long series under a company's rules, on four MinIO servers, while its parts fail.

The servers are processes beside the cluster, so ``minio`` and ``nginx`` must be on ``PATH``.
"""

import re
import time
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import dataclass
from urllib.parse import urlsplit

import boto3
import pytest
from e2e.conftest import MINIO_POLICY, MINIO_USER
from e2e.kind.minio.add_user import add_user
from support.chart import helm
from support.cluster import kubectl
from support.distributed_minio import KEYS, SERVERS, DistributedMinio
from support.e2e.admission import requiring_label
from support.e2e.api_relay import ApiRelay
from support.e2e.federation import Store, data_section
from support.e2e.figures import measured
from support.e2e.namespace import Namespace
from support.e2e.release import Release
from support.e2e.s3_proxy import S3Proxy, own_address
from support.e2e.waiting import wait_for
from support.gated_study import GatedStudy

from gradsharding.kube.rounds.status import find_condition

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.on_demand,
    pytest.mark.timeout(2400),
    pytest.mark.xdist_group("chart"),
]

ROUNDS = range(1, 11)
SITES = ("north", "south", "west")
MODEL_MIB = 33
"""With Int1 and FedAdam, a function of 128 MiB needs temporary files for this size."""
LABEL = "example.com/cost-center"
QUOTA = {"pods": "4", "requests.cpu": "2", "limits.memory": "1Gi"}
PATIENCE = 300


@dataclass
class Company:
    """``functions`` is the proxy through which the operator and the functions reach nginx."""

    minio: DistributedMinio
    functions: S3Proxy
    api_relay: ApiRelay
    namespace: Namespace
    release: Release
    study: GatedStudy

    def hold_parts(self, number):
        """Let the sites deliver, and return the hold on the functions' first part."""
        hold = self.functions.hold(lambda request: request.is_from_reducer and request.is_part)
        self.study.release(number)
        hold.wait(seconds=PATIENCE)
        return hold

    def status(self):
        path = f"namespaces/{self.namespace.name}/aggregationseries/{self.study.name}"
        return self.namespace.api.get(f"apis/gradsharding.dev/v1alpha1/{path}").get("status", {})


@pytest.fixture
def company(api, store, tmp_path):
    address = own_address(store.endpoint)
    with ExitStack() as stack:
        minio = DistributedMinio(stack, tmp_path / "minio", address)
        add_user(minio.endpoint, KEYS, MINIO_USER, MINIO_POLICY, buckets="*")
        functions = stack.enter_context(closing(S3Proxy(minio.store.address, address)))
        api_relay = stack.enter_context(closing(ApiRelay(address, is_encrypted=True)))
        namespace = Namespace(api, MINIO_USER, "company")
        stack.callback(namespace.remove)
        release = Release([namespace.name], [address])
        stack.callback(release.remove)
        kubectl("create", "namespace", release.namespace)
        impose_rules(stack, namespace, release)
        install(release, api_relay)
        stack.callback(lambda: print(f"--- operator\n{release.log()[-6000:]}"))
        study = GatedStudy(stack, tmp_path, Store(minio.endpoint, MINIO_USER, "us-east-1", KEYS))
        yield Company(minio, functions, api_relay, namespace, release, study)


def impose_rules(stack, namespace, release):
    names = [namespace.name, release.namespace]
    stack.enter_context(requiring_label(LABEL, names))
    kubectl("label", "namespace", *names, "pod-security.kubernetes.io/enforce=restricted")
    # A quota on memory rejects containers without a limit, such as Knative's queue-proxy.
    limits = [{"type": "Container", "default": {"memory": "128Mi"}}]
    head = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "defaults"}}
    namespace.apply(head | {"spec": {"limits": limits}})
    namespace.set_quota(QUOTA)


def install(release, api_relay):
    relay = urlsplit(api_relay.endpoint)
    env = [
        {"name": "KUBERNETES_SERVICE_HOST", "value": relay.hostname},
        {"name": "KUBERNETES_SERVICE_PORT", "value": str(relay.port)},
    ]
    release.install(commonLabels={LABEL: "4711"}, operator={"env": env})
    helm("test", release.name, "--namespace", release.namespace, "--timeout=150s", timeout=180)


def start_series(company):
    study = company.study
    members = f"--members {','.join(SITES)} --min-clients {len(SITES)}"
    method = "--method FedAdam --compression Int1"
    series = study.init(MODEL_MIB, f"{members} {method} --rounds {len(ROUNDS)} --keep-updates all")
    series["metadata"]["labels"] = {LABEL: "4711"}
    template = series["spec"]["template"]
    template["store"]["endpoint"] = company.functions.endpoint
    template["store"]["publicEndpoint"] = company.minio.endpoint
    template["function"] = {"memoryMiB": 128, "maxConcurrency": 2}
    study.save(series)
    study.command("invite series.yaml --all --insecure").succeed()
    company.namespace.apply(series)
    for name in SITES:
        study.join(name)


def restart_servers_during_delivery(company, number):
    company.study.release(number)
    company.minio.restart_in_turn()


def restart_servers_during_aggregation(company, number):
    company.hold_parts(number).release()
    company.minio.restart_in_turn()


def evict_function(company, number):
    """Exceed the size limit of a busy pod's volume, for which the kubelet evicts it."""
    namespace = company.namespace
    hold = company.hold_parts(number)
    addresses = {request.client for request in hold.requests}
    pod = next(pod for pod in namespace.function_pods() if pod["status"].get("podIP") in addresses)
    fill = "import os; os.posix_fallocate(os.open('/scratch/filler', 0o101), 0, 1100 << 20)"
    namespace.kubectl("exec", pod["metadata"]["name"], "-c", "reducer", "--", "python3", "-c", fill)
    wait_for("the eviction", lambda: namespace.events("Evicted"), PATIENCE, every=1)
    hold.release()


def cut_operator_off(company, number):
    def is_operator_ready():
        (pod,) = company.release.pods()
        return pod["status"]["containerStatuses"][0]["ready"]

    hold = company.hold_parts(number)
    company.api_relay.cut()
    hold.release()
    wait_for("the operator notices", lambda: not is_operator_ready(), PATIENCE, every=1)
    company.api_relay.repair()


def leave_undisturbed(company, number):
    company.study.release(number)


FAULTS = {
    2: restart_servers_during_delivery,
    4: evict_function,
    6: restart_servers_during_aggregation,
    8: cut_operator_off,
}


def open_uploads(company):
    """Ask each server, because MinIO lists only the uploads of the one that responds.

    A server that was down during an abort keeps listing that upload, so a second one must agree.
    """
    keys = {re.sub(r"^\S+ \d+ /[^/]+/(\S*) .*", r"\1", line) for line in company.minio.requests()}
    tensors = sorted(key for key in keys if key.endswith(".safetensors"))
    assert len(tensors) > len(ROUNDS) * len(SITES)
    found = Counter()
    for server in SERVERS:
        endpoint = company.minio.endpoint_of(server)
        with closing(boto3.Session(*KEYS).client("s3", endpoint_url=endpoint)) as client:
            for key in tensors:
                page = client.list_multipart_uploads(Bucket=company.study.name, Prefix=key)
                found.update((key, upload["UploadId"]) for upload in page.get("Uploads", ()))
    return {key for (key, _), servers in found.items() if servers > 1}


def test_series_loses_nothing_under_a_companys_rules_and_faults(company):
    study = company.study
    start_series(company)
    started = time.monotonic()
    for number in ROUNDS:
        study.wait_until_training(number)
        FAULTS.get(number, leave_undisturbed)(company, number)
    for site in study.sites.values():
        site.succeed()
    wait_for("the end of the series", lambda: "completionTime" in company.status(), PATIENCE)
    measured("ten rounds with their faults", (time.monotonic() - started) / 60, "min")

    status = company.status()
    assert find_condition(status, "Succeeded")["status"] == "True"
    assert (status["succeeded"], status["skipped"]) == (len(ROUNDS), 0)
    for name in SITES:
        assert study.trained_rounds(name) == list(ROUNDS), name
    models = {data_section((study.folder / n / "model.safetensors").read_bytes()) for n in SITES}
    assert models == {study.federation.result(f"training/{ROUNDS[-1]}/model.safetensors")}

    outcomes = []
    for number in ROUNDS:
        study.command(f"verify series.yaml --round {number}").succeed()
        manifest = study.federation.document(f"training/{number}/model.safetensors")
        assert len(manifest["participants"]) == len(SITES)
        outcomes += [attempt["outcome"] for attempt in manifest["attempts"]]
    measured("retried invocations", len(outcomes) - outcomes.count("Done"), "")
    failures = [line for line in company.minio.requests() if line.split()[1].startswith("5")]
    measured("requests that the store failed with a server error", len(failures), "")
    assert open_uploads(company) == set()
