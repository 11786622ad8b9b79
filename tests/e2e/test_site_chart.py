"""Sites from the chart gradsharding-site, under the restricted Pod Security Standard."""

import io
import json
import os
import time

import numpy as np
import pytest
import safetensors.numpy
import urllib3
from support.authority import Authority
from support.cluster import kubectl
from support.e2e.chart_site import ChartSite
from support.e2e.coordinator import Coordinator
from support.e2e.figures import measured
from support.e2e.namespace import Namespace
from support.e2e.waiting import wait_for
from support.forward_proxy import CERTIFICATE, forward_proxy
from support.member_scenario import MODEL, PATIENCE, STEPS
from support.secure_kit import SERIES_ID, identity_of
from support.tls_minio import TlsMinio

from gradsharding import sdk
from gradsharding._shared.documents.invitation import Invitation
from gradsharding._shared.secure.model_digest import model_digest
from gradsharding.api.series import parse_series

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

LIFETIME = 30
"""Seconds."""


@pytest.fixture
def place(api, store):
    if kubectl("config", "current-context").stdout.strip() != "gradsharding-test":
        pytest.skip("the sites' volumes are local folders, so the node must be this machine")
    made = Namespace(api, store.keys, "sites")
    kubectl("label", "namespace", made.name, "pod-security.kubernetes.io/enforce=restricted")
    yield made
    made.remove()


@pytest.fixture
def sites(place, tmp_path):
    """North, south and west, which are not installed yet."""
    made = [ChartSite(place, name, tmp_path) for name in STEPS]
    yield made
    print(place.kubectl("get", "events", "--field-selector=type=Warning").stdout)
    for site in made:
        print(f"--- {site.name}\n{site.log()}")
        site.delete_volumes()


@pytest.fixture
def own_operator(place, start_operator):
    started = start_operator(place, SERIES_METRICS="true")
    yield started
    started.stop()


@pytest.fixture
def runner(place, watched, own_operator, tmp_path):
    model = safetensors.numpy.save({"w": np.zeros(100, np.float32)})
    watched.bucket.put(MODEL.format(round=0), model)
    made = Coordinator(place, lambda **_: own_operator, watched, tmp_path)
    made.start()
    yield made
    place.kubectl("delete", "aggseries", made.name, "--ignore-not-found")


@pytest.fixture
def invite(runner, store, monkeypatch):
    """Invite north as the coordinator would, without the delay of starting a process."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", store.keys[0])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", store.keys[1])
    return lambda **options: sdk.invite(runner.file, "north", insecure=True, **options).invitation


def assert_finishes(site, value):
    site.wait_until_complete()
    model = safetensors.numpy.load_file(site.state / "join/model.safetensors")
    np.testing.assert_allclose(model["w"], value, atol=1e-5)


def assert_no_invitation_is_shown(runner, operator, sites):
    listed = runner.namespace.kubectl("get", "aggseries,agground,jobs,pods,events", "-o", "json")
    texts = [listed.stdout, runner.output(), operator.get("/metrics")]
    texts += [site.log() for site in sites]
    secrets = ["X-Amz-Signature"]
    for site in sites:
        invitation = Invitation.from_json(json.dumps(site.invitation()).encode(), site.name)
        secrets.append(invitation.token.removesuffix(".json").lstrip("."))
    assert [secret for secret in secrets if secret in "\n".join(texts)] == []


def is_rejected(url):
    return urllib3.request("GET", url).status == 403


def test_sites_outlast_deletion_and_upgrades_until_removed(runner, own_operator, sites, proxy):
    north, south, _ = sites
    upload = proxy.hold(lambda request: request.is_put_of("/1/updates/north.safetensors"))
    north.install()
    south.install(image={"tag": "missing"})
    north.wait_for("its wait", lambda: "waiting for an invitation" in north.log())
    runner.apply([north.member, south.member], 2, minCount=1)
    north.sync_secret()
    invitation = south.wait_for("its invitation", south.invitation)
    south.upgrade(image={"tag": os.environ["E2E_OPERATOR_IMAGE"].rpartition(":")[2]})
    assert south.invitation() == invitation

    # The update is finished, but has not reached the store.
    north.release(1)
    south.release(1)
    upload.wait()
    north.delete_pod()
    upload.drop()
    north.wait_until_trained(1, 2)
    assert "reusing the finished update" in north.log()

    south.wait_until_trained(1, 2)
    removed = time.monotonic()
    runner.apply([north.member], 2, minCount=1)
    north.upgrade(join={"exec": "python3 -S /data/train.py 10"})
    status, message = south.failure()
    measured("from a member's removal to the end of its Job", time.monotonic() - removed, "s", 60)
    assert (status, "'south' was removed" in message) == (5, True)

    north.wait_until_trained(1, 2, 2)
    north.release(2)
    assert_finishes(north, (1 + 2) / 2 + 10)
    assert_no_invitation_is_shown(runner, own_operator, [north, south])


def test_operator_shows_a_trainer_that_exceeds_its_memory(runner, sites, place):
    north = sites[0]
    runner.apply([north.member], 1, minCount=1)
    greedy = "python3 -S -c bytearray(1).__mul__(1<<30)"
    north.install(join={"exec": greedy}, resources={"limits": {"memory": "256Mi"}})
    north.sync_secret()
    north.failure("BackoffLimitExceeded")
    (pod,) = north.pods()
    assert pod["status"]["containerStatuses"][0]["state"]["terminated"]["reason"] == "OOMKilled"

    def events():
        return place.kubectl("get", "events", "--field-selector=reason=SiteEnded").stdout

    assert "killed (north)" in wait_for("the Event", events, PATIENCE, every=0.5)
    warnings = {row["code"]: row["message"] for row in runner.get()["status"]["warnings"]}
    assert "killed (north)" in warnings["SiteEnded"]
    assert "last reported: killed (north)" in runner.describe("agground", f"{runner.name}-1")

    north.upgrade(join={"exec": "python3 -S /data/train.py 1"})
    north.release(1)
    runner.wait_until_finished()
    assert "SiteEnded" not in json.dumps(runner.get()["status"])


@pytest.mark.soak
def test_secure_sites_finish_with_durable_records(runner, own_operator, sites, place):
    digest = model_digest({}, [("w", "F32", [100])])
    runner.changes = {"secureAggregation": {"id": SERIES_ID, "range": 8, "modelDigest": digest}}
    members = [site.member | {"publicKey": identity_of(site.name).public_key} for site in sites]
    runner.apply(members, 2, minCount=3)
    roster = parse_series(json.loads(runner.file.read_text())).roster.fingerprint
    for site in sites:
        key = identity_of(site.name).to_pem().decode()
        place.kubectl("create", "secret", "generic", site.name, f"--from-literal=site.key={key}")
        site.install(secure={"keySecretName": site.name, "roster": roster}, join={"args": []})
        site.release(1, 2)
    for site in sites:
        site.sync_secret()
    for site in sites:
        assert_finishes(site, 2 * (1 + 2 + 6) / 3)
        record = json.loads((site.state / f"site.key.state/{SERIES_ID}.json").read_text())
        assert record["round"] == 2
        assert (site.state / "site.key").is_symlink()
        assert "chmod" not in site.log()
    assert_no_invitation_is_shown(runner, own_operator, sites)


@pytest.mark.soak
def test_site_rejoins_after_three_lifetimes_and_a_replacement(runner, own_operator, sites, invite):
    north = sites[0]
    north.install()
    north.suspend(True)  # a site would keep the operator's first invitation, which lasts a week
    north.wait_for("no pod", lambda: not north.pods())
    runner.apply([north.member], 2, minCount=1)
    north.wait_for("its invitation", north.invitation)
    invite(hours=LIFETIME / 3600)
    north.wait_for("a short one", lambda: north.invitation()["expires"] <= time.time() + LIFETIME)
    north.suspend(False)
    north.wait_until_trained(1)

    north.suspend(True)
    north.wait_for("no pod", lambda: not north.pods())
    last = north.invitation()
    later = last["expires"] + 3 * LIFETIME
    north.wait_for("three lifetimes", lambda: north.invitation()["expires"] >= later)
    assert is_rejected(last["url"])
    north.suspend(False)
    north.wait_until_trained(1, 1)

    invite(replace=True)
    north.release(1, 2)
    assert_finishes(north, 2)  # after the kubelet's own delay
    assert_no_invitation_is_shown(runner, own_operator, [north])


@pytest.mark.soak
def test_remote_site_outlives_the_invitation_in_its_secret(runner, sites, place, invite, tmp_path):
    north = sites[0]
    north.install(invitation={"create": False})
    north.wait_for("its wait", lambda: "waiting for an invitation" in north.log())
    runner.apply(["north"], 1, minCount=1)
    file = tmp_path / "invitation.json"
    sent = invite(hours=2 * LIFETIME / 3600, output=file)
    place.kubectl("create", "secret", "generic", "north-invitation", f"--from-file={file}")
    north.sync_secret()
    north.wait_until_trained(1)
    invite()  # later URLs outlast any restart, but the site is sent nothing
    north.wait_for("the expiration", lambda: is_rejected(sent.url))
    north.delete_pod()
    north.release(1)
    assert_finishes(north, 1)
    assert north.invitation()["url"] == sent.url


@pytest.mark.soak
def test_site_uses_its_proxy_and_needs_its_ca(runner, sites, place, proxy):
    north = sites[0]
    place.kubectl("create", "secret", "generic", "store-ca", f"--from-file=ca.crt={CERTIFICATE}")
    with forward_proxy(address=proxy.host) as gateway:
        endpoint = gateway.route(proxy.endpoint, tls=True)
        runner.store_changes = {"publicEndpoint": endpoint}
        north.install(proxy={"url": gateway.url}, backoffLimit=6)
        runner.apply([north.member], 1, minCount=1)
        north.sync_secret()
        wait_for("the rejection", lambda: "certificate" in north.log(), PATIENCE, every=0.5)
        assert north.trained() == []

        north.upgrade(caSecretName="store-ca")
        north.release(1)
        assert_finishes(north, 1)
    assert set(gateway.requests) == {("CONNECT", endpoint.removeprefix("https://"))}


@pytest.fixture
def tls_minio(store, proxy, tmp_path):
    with TlsMinio(tmp_path / "minio", address=proxy.host, keys=store.keys) as minio:
        yield minio


@pytest.mark.soak
def test_series_outlasts_bad_certificates_and_a_new_ca(
    tls_minio, own_operator, sites, place, tmp_path
):
    def trust(*authorities):
        bundle = {"ca.crt": "".join(authority.pem for authority in authorities)}
        head = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "store-ca"}}
        place.apply(head | {"stringData": bundle})

    def await_message(text):
        north.wait_for(repr(text), lambda: text in " ".join(north.log().split()))

    north = sites[0]
    old = tls_minio.authority
    new = Authority("new root")
    federation = tls_minio.store.federation()
    model = safetensors.numpy.save({"w": np.zeros(100, np.float32)})
    tls_minio.store.minio.put_object(
        federation.name, MODEL.format(round=0), io.BytesIO(model), len(model)
    )
    runner = Coordinator(place, lambda **_: own_operator, federation, tmp_path)
    runner.store_changes = {"caSecretName": "store-ca"}
    trust(old)
    north.install(caSecretName="store-ca")
    runner.apply([north.member], 2, minCount=1)
    north.sync_secret()

    # The Job fails if either the running pod or its successor counts as a crash.
    north.wait_until_trained(1)
    tls_minio.show(old, days=-1)
    north.release(1)
    await_message("certificate is not trusted: certificate has expired")
    north.delete_pod()
    await_message("starting again")
    tls_minio.show(old)

    north.wait_until_trained(1, 2)
    tls_minio.show(new)
    north.release(2)
    await_message("certificate is not trusted: self-signed")
    trust(old, new)
    north.sync_secret()
    assert_finishes(north, 2)
    runner.wait_until_finished()
    place.kubectl("delete", "aggseries", runner.name)


@pytest.mark.soak
def test_usage_error_ends_the_job_and_the_claim_stays(sites, place):
    north = sites[0]
    content = "--from-literal=invitation.json={}"
    place.kubectl("create", "secret", "generic", "north-invitation", content)
    text = "--$(HOME)$$"
    north.install(invitation={"create": False}, join={"args": [text]})
    status, message = north.failure()
    assert (status, text in message) == (2, True)

    # The guide's way to start an ended Job again
    place.kubectl("delete", "jobs", "--all", "--cascade=foreground")
    north.upgrade()
    assert north.failure() == (status, message)

    north.uninstall()
    claim = json.loads(place.kubectl("get", "pvc", "north-state", "-o", "json").stdout)
    assert "deletionTimestamp" not in claim["metadata"]


def install_script(site, place, script, **values):
    """Run a shell script, which needs no series, and wait until it has started."""
    content = "--from-literal=invitation.json={}"
    place.kubectl("create", "secret", "generic", site.member["secretName"], content)
    no_join = {"exec": "", "args": []}
    command = ["sh", "-c", f"echo 1 >>/state/trained; {script}"]
    site.install(invitation={"create": False}, join=no_join, command=command, **values)
    site.wait_until_trained(1)


@pytest.mark.soak
def test_command_that_ignores_sigterm_does_not_count_as_a_crash(sites, place):
    north = sites[0]
    install_script(north, place, "trap '' TERM; sleep 600", terminationGracePeriodSeconds=8)
    north.delete_pod()
    north.wait_until_trained(1, 1)


@pytest.mark.soak
def test_eviction_for_the_storage_limit_counts_as_a_crash(sites, place):
    north = sites[0]
    script = "head -c 30M /dev/zero >/tmp/large; exec sleep 600"
    install_script(north, place, script, resources={"limits": {"ephemeral-storage": "10Mi"}})
    north.failure("BackoffLimitExceeded")
    (pod,) = north.pods()
    assert pod["status"]["reason"] == "Evicted"
