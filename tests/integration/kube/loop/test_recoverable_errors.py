"""Errors that the user can fix become conditions, and the round resumes once they are fixed."""

import threading

import kmock
import pytest
from support.kubernetes_mock import LIMIT
from support.operators import noise
from support.round_kit import OUTPUT

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.base import OutOfMemory
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding.kube.runtime.endpoints import checked_addresses

STORE = "http://store.svc:9000"
UNREACHABLE = (StoreUnreachable("injected outage"), "StoreUnreachable", "unreachable")
DENIED = (StoreRefused("injected denial", "InvalidAccessKeyId"), "StoreDenied", "refused")


def test_waits_for_missing_secret(world, eager):
    operator = world.operator()
    world.upload(1, 2)
    world.apply(updates_maxCount=2, store={"endpoint": STORE, "credentialsSecretName": "later"})
    blocker = world.wait_for("Succeeded", "Unknown", "SecretUnusable")
    assert "Secret later not found" in blocker["message"]
    (passes,) = operator.operator.metrics.passes.collect()
    assert next(s.value for s in passes.samples if s.name.endswith("_count")) > 0, (
        "otherwise the alert for a stalled operator would fire"
    )
    world.secret("later", accessKey="access")
    world.cluster.wait(
        lambda: "secretKey" in world.condition("Succeeded")["message"],
        "the second fault",
    )
    world.secret("later", accessKey="access", secretKey="secret")
    world.wait_for_end("True", "Succeeded")


def test_secret_rotation(world):
    operator = world.operator()
    world.apply()
    world.wait_for("Succeeded", "Unknown", "Collecting")
    assert operator.keys.retrieve().access_key == "access-1"
    world.secret("store", accessKey="access-2", secretKey="secret-2", sessionToken="token-2")
    world.cluster.wait(lambda: operator.keys.retrieve().access_key == "access-2", "the new keys")
    new = operator.keys.retrieve()
    assert (new.secret_key, new.session_token) == ("secret-2", "token-2")


def test_noise_needs_a_secret_of_its_own(world, eager):
    world.operator()
    world.upload(1, 2)
    world.apply(
        updates_maxCount=2,
        updates_content="Deltas",
        aggregation={
            "weighting": "Uniform",
            "clipping": {"maxNorm": 10},
            "noise": {"multiplier": 0.1, "secretName": "noise"},
        },
    )
    blocker = world.wait_for("Succeeded", "Unknown", "SecretUnusable")
    assert "Secret noise not found" in blocker["message"]
    world.secret("noise", noise="too short")
    world.cluster.wait(lambda: "16" in world.condition("Succeeded")["message"], "the second fault")
    world.secret("noise", noise="long enough for what it is for")
    world.wait_for_end("True", "Succeeded")


def test_secret_is_required_without_ambient_credentials(world):
    world.operator()
    world.upload(1, 2)
    world.apply(updates_maxCount=2, store={"endpoint": STORE})
    assert (
        "spec.store.credentialsSecretName"
        in world.wait_for("Succeeded", "Unknown", "SecretUnusable")["message"]
    )


def test_ambient_credentials_when_enabled(world, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "ambient-key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "ambient-secret")
    operator = world.operator(ambient_credentials=True)
    world.upload(1, 2)
    world.apply(updates_maxCount=2, store={"endpoint": STORE})
    world.wait_for_end("True", "Succeeded")
    assert operator.keys.retrieve().access_key == "ambient-key"


def test_secret_read_error_is_retried(world):
    world.operator()
    refused = world.cluster.api["get", "/api/v1/namespaces/default/secrets/store"] << 500
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    assert "HTTP 500" in world.wait_for("Succeeded", "Unknown", "SecretUnusable")["message"]
    world.cluster.api._payloads.remove(refused)
    world.wait_for_end("True", "Succeeded")


@pytest.mark.parametrize(
    ("endpoint", "address", "why"),
    [
        ("http://store.example:9000", "192.0.2.7", "GRADSHARDING_ALLOWED_ENDPOINTS"),
        pytest.param(STORE, "169.254.169.254", "169.254.169.254", marks=pytest.mark.soak),
        (STORE, "127.0.0.1", "127.0.0.1"),
    ],
)
def test_refused_endpoint_is_never_contacted(world, endpoint, address, why):
    addresses = [address]
    operator = world.operator(wiring={"resolve": lambda host: addresses})
    world.upload(1, 2)
    world.apply(updates_maxCount=2, store={"endpoint": endpoint, "credentialsSecretName": "store"})
    assert why in world.wait_for("Succeeded", "Unknown", "EndpointRefused")["message"]
    assert operator.operations == []
    if endpoint == "http://store.svc:9000":
        addresses[0] = "192.0.2.7"
        world.wait_for_end("True", "Succeeded")


@pytest.mark.parametrize(
    ("error", "reason", "kind", "when"),
    [
        (*UNREACHABLE, "list"),
        (*DENIED, "create_upload"),
        (*UNREACHABLE, "complete_upload"),
        (*DENIED, "delete"),
        pytest.param(*DENIED, "list", marks=pytest.mark.soak),
        pytest.param(*UNREACHABLE, "create_upload", marks=pytest.mark.soak),
        pytest.param(*DENIED, "complete_upload", marks=pytest.mark.soak),
        pytest.param(*UNREACHABLE, "delete", marks=pytest.mark.soak),
    ],
)
def test_round_recovers_from_store_error(world, error, reason, kind, when):
    broken = threading.Event()
    broken.set()

    def fail(op, key):
        if op == when and broken.is_set():
            raise error

    operator = world.operator(on_operation=fail)
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    assert world.wait_for("Succeeded", "Unknown", reason)["message"] == str(error)
    broken.clear()
    world.wait_for_end("True", "Succeeded")
    world.check_success([1, 2])
    sample = operator.operator.metrics.registry.get_sample_value(
        "gradsharding_store_errors_total", {"kind": kind}
    )
    assert sample >= 1


def test_decided_round_outlives_deadline(world):
    """Its output already exists, and failing would leave it without a manifest."""
    tried, broken = [], threading.Event()
    broken.set()

    def fail(op, key):
        if op == "put" and key.endswith(".manifest.json") and broken.is_set():
            tried.append(key)
            raise StoreUnreachable("injected outage")

    world.operator(on_operation=fail)
    world.upload(1, 2)
    world.apply(updates_maxCount=2, activeDeadlineSeconds=300)
    world.wait_for("Succeeded", "Unknown", "StoreUnreachable")
    world.ahead, seen = 301, len(tried)
    world.cluster.wait(lambda: len(tried) > seen + 1, "a try after the deadline")
    broken.clear()
    world.wait_for_end("True", "Succeeded")
    world.check_success([1, 2])


def test_a_prefix_with_too_many_objects(world):
    world.operator(tuning=Tuning(max_listed=1))
    world.upload(1, 2)
    world.apply(updates_minCount=1, updates_maxCount=1)
    condition = world.wait_for("Succeeded", "Unknown", "TooManyObjects")
    assert "federation/round/updates/" in condition["message"]
    world.bucket.delete(["round/updates/2.safetensors"])
    world.wait_for_end("True", "Succeeded")
    world.check_success([1])


def test_an_out_of_memory_kill_is_an_event(world):
    def script(task, number):
        if number == 1:
            raise OutOfMemory("killed")

    world.script = script
    world.operator()
    world.upload(1, 2)
    world.apply(updates_maxCount=2, function_memoryMiB=256)
    world.wait_for_end("True", "Succeeded")
    world.check_success([1, 2])
    assert world.get()["status"]["shards"]["retried"] == 1
    (event,) = world.cluster.wait(lambda: world.events("OutOfMemory"))
    assert event["type"] == "Warning"
    assert "shard 0" in event["message"]
    assert "spec.function.memoryMiB" in event["message"]


def test_final_status_is_retried_after_conflict(world):
    refusals = []

    def interfere(request):
        text = str(request.data)
        if len(refusals) < 3 and request.subresource == "status" and "completionTime" in text:
            refusals.append(text)
            world.cluster.patch(
                "aggregationrounds",
                "default",
                "round",
                {"metadata": {"labels": {"n": str(len(refusals))}}},
            )

    world.cluster.before_write = interfere
    world.operator()
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    world.wait_for_end("True", "Succeeded")
    assert len(refusals) == 3
    world.check_success([1, 2])


def test_round_is_counted_once_despite_conflicts(world):
    changed = []

    def interfere(request):
        if request.subresource == "status" and request.text not in changed:
            changed.append(request.text)
            if len(changed) % 2:
                world.cluster.patch(
                    "aggregationrounds",
                    "default",
                    "round",
                    {"metadata": {"labels": {"n": str(len(changed))}}},
                )

    world.cluster.before_write = interfere
    operator = world.operator()
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    world.wait_for_end("True", "Succeeded")
    assert (
        operator.operator.metrics.registry.get_sample_value(
            "gradsharding_rounds_total",
            {"succeeded": "True", "reason": "Succeeded", "method": "FedAvg"},
        )
        == 1
    ), "an end is counted once"


def test_edited_status_is_restored(world):
    world.operator()
    world.apply(updates_minCount=2)
    world.wait_for("Succeeded", "Unknown", "Collecting")
    world.cluster.patch(
        "aggregationrounds",
        "default",
        "round",
        {"status": {"conditions": [], "updates": None}},
        subresource="status",
    )
    world.upload(1, 2)
    world.ahead = 61
    world.wait_for_end("True", "Succeeded")
    assert len(world.get()["status"]["conditions"]) == 4


def test_transient_api_error_repeats_no_work(world, caplog):
    failed = []

    def hiccup(request):
        if request.subresource == "status" and not failed:
            failed.append(request)
            raise RuntimeError("500")

    world.cluster.before_write = hiccup
    operator = world.operator()
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    world.wait_for_end("True", "Succeeded")
    assert sum(op == "create_upload" for op, _ in operator.operations) == 1
    assert not any(OUTPUT in message for message in noise(caplog.records))


def test_hanging_store_blocks_no_other_round(world):
    held, release = threading.Event(), threading.Event()

    def hang(op, key):
        if "stuck" in key:
            held.set()
            assert release.wait(LIMIT)

    operator = world.operator(on_operation=hang)
    world.upload(1, 2)
    for number in range(8):
        world.apply(
            f"stuck-{number}",
            updates_prefix=f"stuck/in/{number}/",
            output_key=f"stuck/out/{number}.safetensors",
        )
    assert held.wait(LIMIT)
    world.apply(updates_maxCount=2)
    world.wait_for_end("True", "Succeeded")
    # If a hanging store affected liveness, the age could only grow.
    world.cluster.wait(lambda: operator.operator.reconcile_age() == 0, "liveness")
    release.set()


def test_dead_daemon_is_detected(world, caplog):
    """Kopf abandons a daemon after a non-retryable write error, which /healthz must detect."""

    def refuse(request):
        if request.subresource == "status":
            raise kmock.KubernetesError(400, "BadRequest", "no")

    world.cluster.before_write = refuse
    operator = world.operator()
    world.apply()
    world.cluster.wait(lambda: operator.operator.reconcile_age() > 0.5, "the age to grow")
    world.operators.pop().stop()
    caplog.clear()  # its records hold the dead task


def test_round_recovers_from_address_rejected_while_connecting(world):
    rebound = [True]

    def connect(op, key):
        if rebound:
            checked_addresses("endpoint", (), lambda host: ["127.0.0.1"], "store.svc", 9000)

    world.operator(on_operation=connect)
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    assert "127.0.0.1" in world.wait_for("Succeeded", "Unknown", "EndpointRefused")["message"]
    rebound.clear()
    world.wait_for_end("True", "Succeeded")


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("reason", ["StoreDenied", "SecretUnusable"])
def test_time_without_keys_does_not_use_up_the_deadline(world, eager, reason, restarts):
    is_denied = threading.Event()

    def deny(operation, key):
        if is_denied.is_set():
            raise StoreRefused("injected denial", "SignatureDoesNotMatch")

    operator = world.operator(on_operation=deny)
    world.upload(1)
    world.apply(updates_minCount=2, updates_maxCount=2, updates_deadlineSeconds=600)
    world.wait_for("Succeeded", "Unknown", "Collecting")
    if reason == "StoreDenied":
        is_denied.set()
    else:
        world.secret("store")
    world.wait_for("Succeeded", "Unknown", reason)
    if restarts:
        operator.stop()
    world.ahead += 3600
    is_denied.clear()
    if reason == "SecretUnusable":
        world.secret("store", accessKey="access", secretKey="secret")
    if restarts:
        world.operator()
    world.cluster.wait(lambda: world.condition("Succeeded")["reason"] != reason, "the recovery")
    assert world.condition("Succeeded")["reason"] == "Collecting"
    world.upload(2)
    world.wait_for_end("True", "Succeeded")
