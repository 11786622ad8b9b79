"""Series that wait, with the operator's real intervals. A test takes up to three minutes."""

import os
import sys
import time
from urllib.parse import parse_qs, urlsplit

import pytest
import safetensors.numpy
import urllib3
from e2e.conftest import MINIO_POLICY, root_keys
from e2e.kind.minio.add_user import add_user
from support.e2e.coordinator import Coordinator
from support.e2e.federation import data_section
from support.e2e.figures import measured
from support.e2e.namespace import Namespace
from support.e2e.series import Series
from support.e2e.waiting import wait_for
from support.member_scenario import MODEL, START, Site, series_spec

from gradsharding._shared.documents.invitation import read_urls
from gradsharding.kube.runtime.work_queue import QueueLimits

pytestmark = [pytest.mark.cluster, pytest.mark.soak, pytest.mark.xdist_group("waiting")]

MINUTE = 60
HOUR = 3600
PLACES = QueueLimits().reconciliations
OLD_USER = "gradsharding-e2e-rotated"


@pytest.fixture
def rough_namespace(api, store):
    """One namespace per test, because they change the Secret and leave series behind."""
    made = Namespace(api, store.keys, "waiting")
    yield made
    made.remove()


@pytest.fixture
def coordinator(watched, rough_namespace, operators, tmp_path):
    """Its series has an initial model, and reaches the store through the proxy."""
    watched.bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
    return Coordinator(rough_namespace, operators, watched, tmp_path)


@pytest.fixture
def north(tmp_path):
    site = Site("north", tmp_path, sys.executable)
    yield site
    site.kill()
    print(site.log)


def series_resource(federation, name):
    """Return a series whose pointer is named after it."""
    store = federation.manifest("template")["spec"]["store"]
    pointer = {"bucket": federation.name, "key": f"{name}.json"}
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationSeries",
        "metadata": {"name": name},
        "spec": series_spec(federation.name, store, ["north", "south"], 1, pointer=pointer),
    }


def deliver(bucket, member):
    body = safetensors.numpy.save({"w": START}, metadata={"num_examples": "10"})
    bucket.put(f"sites/1/updates/{member}.safetensors", body)


def signing_key(invitation_file):
    """Return the access key that has signed a member's current URLs."""
    document = urllib3.request("GET", read_urls(invitation_file).url).json()
    [credential] = parse_qs(urlsplit(document["url"]).query)["X-Amz-Credential"]
    return credential.partition("/")[0]


def test_hanging_store_does_not_stop_a_series_on_another(
    federation, watched, proxy, rough_namespace, operators
):
    # The store still answers probes. In a known outage, series would give up their places at once.
    held = proxy.hold(lambda request: request.key != "/")
    stuck = [series_resource(watched, f"stuck-{number}") for number in range(6 * PLACES)]
    rough_namespace.apply({"apiVersion": "v1", "kind": "List", "items": stuck})
    operator = operators()
    held.wait(PLACES)
    wait_for("a queue", lambda: operator.metric("gradsharding_reconciliations_queued"))

    series = Series(rough_namespace, federation, "healthy", rounds=2)
    series.until(1)
    # In a shared queue, every stuck series would have had its turn first.
    started = {request.key for request in held.requests if "stuck-" in request.key}
    assert PLACES <= len(started) < len(stuck)

    series.send(series.until(1))
    expected = safetensors.numpy.save(series.send(series.until(2)))
    series.until_reason("Finished")
    assert federation.result("training/2/model.safetensors") == data_section(expected)


@pytest.mark.skipif(not os.environ.get("MINIO_ENDPOINT"), reason="needs a second user, on MinIO")
def test_waiting_series_adopts_a_rotated_secret(coordinator, watched, store, tmp_path):
    old_keys = (OLD_USER, "secret-before-the-rotation")
    add_user(store.endpoint, root_keys(), old_keys, MINIO_POLICY, buckets="*")
    coordinator.namespace.set_secret("store-credentials", old_keys)
    invitation = tmp_path / "north.json"
    coordinator.apply(["north"], 1, minCount=1)
    coordinator.invite("north", invitation, HOUR)
    coordinator.start()
    wait_for("the round waits", lambda: coordinator.get().get("status", {}).get("awaited"))
    assert signing_key(invitation) == OLD_USER

    coordinator.namespace.set_secret("store-credentials", store.keys)
    wait_for("the new key", lambda: signing_key(invitation) == store.keys[0], MINUTE, every=1)

    # With another password for the old user, only the new keys can finish the round.
    add_user(store.endpoint, root_keys(), (OLD_USER, "secret-after-the-rotation"), MINIO_POLICY)
    deliver(watched.bucket, "north")
    coordinator.wait_until_finished()


def test_finished_series_makes_few_requests(coordinator, watched, proxy, tmp_path):
    members = ["north", "south"]
    coordinator.apply(members, 1)
    for member in members:
        coordinator.invite(member, tmp_path / f"{member}.json", HOUR)
        deliver(watched.bucket, member)
    coordinator.start()
    coordinator.wait_until_finished()
    proxy.reset()
    wait_for("a poll", lambda: any(request.key.endswith("/.invited.json") for request in proxy.log))

    proxy.reset()
    time.sleep(MINUTE)  # the window itself
    requests = [(request.method, request.key) for request in proxy.log]
    print(requests)
    measured("finished series: store requests in a minute", len(requests), "requests")
    assert 1 <= len(requests) <= 6
