"""Aggregate models of up to 1 GiB in the smallest pods.

The store needs 14 GB of disk, so these tests run only with E2E_LONG=1.
"""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import chain

import numpy as np
import pytest
import urllib3
from support import compressed_series
from support.e2e.federation import MIB
from support.e2e.figures import measured
from support.e2e.namespace import Namespace
from support.e2e.series import Series

from gradsharding._tools.plans.preview import preview
from gradsharding._tools.verification.verify import verify
from gradsharding.api.spec import parse_round
from gradsharding.client import Store
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.encoding import chosen_encodings, describe
from gradsharding.formats.safetensors import write_packed
from gradsharding_reducer.encoding import BLOCK
from gradsharding_reducer.quantization import quantize

pytestmark = [pytest.mark.cluster, pytest.mark.on_demand, pytest.mark.timeout(1500)]

SITES = 3
BLOCKS_PER_TENSOR = 16 * MIB // 4 // BLOCK
TENSORS = [(f"layers.{n:02}.weight", "F32", (BLOCKS_PER_TENSOR, BLOCK)) for n in range(64)]
MEMORY_MIB = 128
SCHEMA_MINIMUM_MIB = 96
COUNTS = {"updates_minCount": SITES, "updates_maxCount": SITES}


@pytest.fixture
def place(api, store, start_operator):
    """A namespace of its own, so that no other test's pods are counted."""
    made = Namespace(api, store.keys, "large")
    operator = start_operator(made)
    yield made
    operator.stop()
    made.remove()


def random_blocks(seed):
    shape = (BLOCKS_PER_TENSOR + len(TENSORS), BLOCK)
    return np.random.default_rng(seed).standard_normal(shape, "f4")


def upload(bucket, key, header, blocks):
    """Stream a file whose tensors are different windows into ``blocks``, which is quick."""
    tensors = [blocks[start : start + BLOCKS_PER_TENSOR] for start in range(len(TENSORS))]
    size = len(header) + sum(tensor.nbytes for tensor in tensors)
    response = urllib3.request(
        "PUT",
        bucket.presign("PUT", key, timedelta(hours=1), {}),
        body=chain([header], (tensor.tobytes() for tensor in tensors)),
        headers={"Content-Length": str(size)},
        retries=False,
        timeout=300,
    )
    assert response.status == 200, response.data


def upload_int8_deltas(bucket, site):
    encodings = chosen_encodings(TENSORS, "int8", verbatim=())
    stored = [(name, *encodings[name].stored) for name, _, _ in TENSORS]
    metadata = {"num_examples": str(10 + site), CONTENT: "Deltas", **describe(encodings)}
    blocks = random_blocks(site)
    encoded = quantize("int8", blocks.ravel().astype("f8")).reshape(len(blocks), -1)
    upload(bucket, f"updates/site-{site}.safetensors", write_packed(stored, metadata), encoded)


def set_least_memory(bucket, resource):
    for memory_mib in range(SCHEMA_MINIMUM_MIB, 2 * MEMORY_MIB):
        resource["spec"]["function"]["memoryMiB"] = memory_mib
        try:
            preview(parse_round(resource), bucket, bucket)
        except RoundFailed as error:
            if error.reason != Reason.METHOD_NEEDS_MEMORY:
                raise
        else:
            return
    pytest.fail(f"the planner rejects even {memory_mib} MiB")


def run_and_verify(place, federation, resource):
    """Run a round, check that its pods were limited and survived, and return its manifest."""
    name = resource["metadata"]["name"]
    key = resource["spec"]["output"]["key"]
    memory_mib = resource["spec"]["function"]["memoryMiB"]
    place.apply(resource)
    place.success_of(name, 600)

    pods = place.function_pods()
    limits = {pod["spec"]["containers"][0]["resources"]["limits"]["memory"] for pod in pods}
    assert f"{memory_mib}Mi" in limits
    for pod in pods:
        for container in pod["status"].get("containerStatuses", ()):
            assert container["restartCount"] == 0, container
    manifest = federation.document(key)
    assert {attempt["outcome"] for attempt in manifest["attempts"]} <= {"Done", "Partial"}
    assert manifest["output"]["bytes"] > 1024 * MIB
    peak_mib = manifest["max_reducer_rss_bytes"] / MIB
    assert 0 < peak_mib < memory_mib
    measured(f"peak of a reducer in the round {name} of 1 GiB", peak_mib, "MiB", memory_mib)

    verified = verify(federation.bucket, federation.bucket, key)
    assert verified.difference is None
    assert verified.participants == SITES
    return manifest


def test_plain_updates_fit_pods_of_128_mib(federation, place):
    for site in range(SITES):
        header = write_packed(TENSORS, {"num_examples": str(10 + site)})
        upload(federation.bucket, f"updates/site-{site}.safetensors", header, random_blocks(site))
    resource = federation.manifest("plain", function_memoryMiB=MEMORY_MIB, **COUNTS)
    run_and_verify(place, federation, resource)


def test_int8_with_fedadam_fits_the_least_memory_that_the_planner_accepts(federation, place):
    """Only the second round also reads the optimizer's state and the patch's residual."""
    bucket = federation.bucket
    upload(bucket, "0/model.safetensors", write_packed(TENSORS, {}), random_blocks(SITES))
    for site in range(SITES):
        upload_int8_deltas(bucket, site)

    for number in (1, 2):
        aggregation = {"method": "FedAdam", "base": {"key": f"{number - 1}/model.safetensors"}}
        if number > 1:
            aggregation["state"] = {"prefix": f"{number - 1}/state/"}
        resource = federation.manifest(
            f"int8-{number}",
            f"{number}/model.safetensors",
            aggregation=aggregation,
            updates_content="Deltas",
            output_patch="Int8",
            output_statePrefix=f"{number}/state/",
            **COUNTS,
        )
        set_least_memory(bucket, resource)
        manifest = run_and_verify(place, federation, resource)
    assert manifest["state_before"].keys() >= {"momentum", "variance", "residual"}


class WithinAPart:
    """Matches every request of the first pod that has folded some blocks of its first part."""

    READS = 12

    def __init__(self):
        self._reads = Counter()
        self._address = None

    def __call__(self, request):
        if self._address is None and request.is_from_reducer and request.method == "GET":
            self._reads[request.client] += 1
            if self._reads[request.client] == self.READS:
                self._address = request.client
        return request.client == self._address


def kill_held_pod(place, hold, is_over):
    """Wait for a held request, and kill the pod that has sent it. Return that pod's spec."""
    while not hold.receives(1, seconds=1):
        assert not is_over.is_set(), "no pod was held"
    address = hold.requests[0].client
    (pod,) = (pod for pod in place.function_pods() if pod["status"].get("podIP") == address)
    place.kubectl("delete", "pod", pod["metadata"]["name"], "--grace-period=0", "--force")
    return pod["spec"]


@pytest.mark.timeout(2400)
def test_int1_with_fedadam_keeps_its_parts_in_files_and_survives_a_killed_pod(
    watched, proxy, place, tmp_path
):
    bucket = watched.bucket
    store = watched.store
    clients = compressed_series.CLIENTS
    initial = compressed_series.put_initial_model(bucket, rows=512 * MIB // 4000 + 1)
    changes = {
        "updates_minCount": clients,
        "updates_maxCount": clients,
        "aggregation": {"method": "FedAdam"},
        "output_statePrefix": "training/{round}/state/",
        "function": {"memoryMiB": MEMORY_MIB, "maxConcurrency": 2, "timeoutSeconds": 600},
    }
    hold = proxy.hold(WithinAPart())
    series = Series(
        place,
        watched,
        "int1",
        changes,
        rounds=compressed_series.ROUNDS,
        initialModel={"key": initial},
        compression="Int1",
    )
    access = Store(store.endpoint, watched.name, *store.keys, region=store.region)
    is_over = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        killing = pool.submit(kill_held_pod, place, hold, is_over)
        try:
            compressed_series.train_and_check(access, bucket, tmp_path, "Int1", round_seconds=600)
        finally:
            is_over.set()
    killed = killing.result()
    assert series.until_reason("Finished")["status"] == "True"

    limits = killed["containers"][0]["resources"]["limits"]
    assert limits == {"memory": f"{MEMORY_MIB}Mi", "ephemeral-storage": "1Gi"}
    uploaders = {request.client for request in proxy.log if request.is_part}
    assert hold.requests[0].client not in uploaders, "the pod had finished a part"
    first, second = (watched.document(f"training/{n}/model.safetensors") for n in (1, 2))
    outcomes = {attempt["outcome"] for attempt in first["attempts"] + second["attempts"]}
    assert outcomes - {"Done", "Partial"}, "the kill has cost no invocation"
    assert "OutOfMemory" not in outcomes
    assert second["output"]["bytes"] > 512 * MIB
    peak_mib = max(manifest["max_reducer_rss_bytes"] for manifest in (first, second)) / MIB
    assert 0 < peak_mib < MEMORY_MIB
    measured("peak of a reducer with Int1 and FedAdam on 512 MiB", peak_mib, "MiB", MEMORY_MIB)
