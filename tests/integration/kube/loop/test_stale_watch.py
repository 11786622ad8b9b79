"""After an outage of the API server, the operator acts on what changed before its watch reports it."""

import threading
from contextlib import contextmanager
from dataclasses import replace

import pytest
from support.kubernetes_mock import LIMIT, NAMESPACE, ROUNDS, SERIES
from support.member_series import UPDATES, access_document, invite, members
from support.operator_series import Training
from support.operators import FAST
from support.round_kit import OUTPUT

from gradsharding.api.pointer import SeriesState
from gradsharding.kube.runtime.availability import Backoff

ROUND_PATH = f"/apis/gradsharding.dev/v1alpha1/namespaces/{NAMESPACE}/{ROUNDS}"

pytestmark = pytest.mark.usefixtures("quick_retries")


@pytest.fixture
def quick_retries(world):
    world.wiring["backoff"] = Backoff(0.02, 0.05)


@contextmanager
def outage(world, operator, code=503):
    """Fail all requests, and hold the watches afterwards. It is too short for a poll to notice."""
    cluster = world.cluster
    cluster.hold_watches()
    failing = cluster.api << code
    cluster.end_watches()
    cluster.wait(lambda: operator.operator.availability.is_retrying, "a retry of the watch")
    yield
    cluster.api._payloads.remove(failing)


def rereads(world):
    requests = list(world.cluster.api.history)
    return sum("fieldSelector" in request.params for request in requests)


def until_reconciled(world, operator, times):
    enough = operator.passes + times
    world.cluster.wait(lambda: operator.passes >= enough, "reconciliations")


def until_reread_or_committed(world):
    """Wait for more reconciliations than a round needs to commit."""
    enough = rereads(world) + 15
    world.cluster.wait(lambda: rereads(world) >= enough or world.bucket.stat(OUTPUT), "rereads")


@pytest.fixture
def operator(world):
    """An operator whose round lacks one update."""
    operator = world.operator()
    world.upload(1)
    world.apply(updates_minCount=2, updates_maxCount=2, updates_deadlineSeconds=3000)
    world.wait_for("Succeeded", "Unknown", "Collecting")
    return operator


def test_healthy_operator_rereads_nothing(world, operator):
    world.cluster.end_watches()
    world.upload(2)
    world.wait_for_end()
    assert rereads(world) == 0


@pytest.mark.parametrize("code", [403, 429])
def test_denied_or_throttled_watch_causes_no_rereads(world, operator, code):
    with outage(world, operator, code):
        world.cluster.release_watches()
    world.upload(2)
    world.wait_for_end()
    assert rereads(world) == 0


def test_unchanged_round_commits_without_its_watch(world, operator):
    with outage(world, operator):
        world.upload(2)
    world.cluster.wait(lambda: world.bucket.stat(OUTPUT), "the model")
    world.cluster.release_watches()
    world.wait_for_end()
    world.check_success([1, 2])


@pytest.mark.parametrize("is_during_outage", [True, False])
def test_deleted_round_does_not_commit(world, operator, is_during_outage):
    with outage(world, operator):
        if is_during_outage:
            world.delete()
    if not is_during_outage:
        until_reread_or_committed(world)
        world.delete()
    until_reread_or_committed(world)
    world.upload(2)
    until_reread_or_committed(world)
    assert world.bucket.stat(OUTPUT) is None
    world.cluster.release_watches()
    world.cluster.wait(lambda: not world.exists(), "the deletion")
    world.check_nothing_left()


def test_suspended_round_commits_only_after_it_is_resumed(world, operator):
    with outage(world, operator):
        world.patch(suspend=True)
        world.upload(2)
    until_reread_or_committed(world)
    assert world.bucket.stat(OUTPUT) is None
    world.cluster.release_watches()
    world.wait_for("Suspended", "True")
    world.patch(suspend=False)
    world.wait_for_end()
    world.check_success([1, 2])


def test_replaced_round_is_dropped_without_a_watch_event(world, operator):
    with outage(world, operator):
        world.delete()
        world.cluster.patch(ROUNDS, NAMESPACE, "round", {"metadata": {"finalizers": None}})
        world.apply(updates_minCount=3, updates_maxCount=3)
        world.upload(2)
    operator.until_idle()
    assert world.bucket.stat(OUTPUT) is None
    world.cluster.release_watches()
    world.upload(3)
    world.wait_for_end()
    world.check_success([1, 2, 3])


def test_invocations_of_a_deleted_round_are_stopped(world):
    is_running, may_continue = threading.Event(), threading.Event()

    def hold_part(op, _key):
        if op == "http PUT part":
            is_running.set()
            assert may_continue.wait(LIMIT)

    operator = world.operator(on_operation=hold_part)
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    assert is_running.wait(LIMIT)
    world.wait_for_finalizer()
    (reconciler,) = operator.operator.reconcilers.values()
    with outage(world, operator):
        world.delete()
    try:
        world.cluster.wait(lambda: reconciler.active == 0, "the end of the invocations")
    finally:
        may_continue.set()
    until_reread_or_committed(world)
    assert world.bucket.stat(OUTPUT) is None


def until_rereads_fail(world):
    enough = rereads(world) + 3
    world.cluster.wait(lambda: rereads(world) >= enough, "failed rereads")


def test_failed_reread_keeps_the_blocker(world):
    operator = world.operator(timing=replace(FAST, counters=0.0))  # write each change at once
    world.apply(store={"endpoint": "http://store.svc:9000", "credentialsSecretName": "missing"})
    world.wait_for("Succeeded", "Unknown", "SecretUnusable")
    conditions = world.get()["status"]["conditions"]
    world.cluster.api["get", ROUND_PATH] << 503
    operator.operator.availability.record_failed_attempt(TimeoutError())
    until_rereads_fail(world)
    assert world.get()["status"]["conditions"] == conditions


def test_final_status_of_a_vanished_round_is_dropped(world, operator, caplog):
    caplog.set_level("INFO", "gradsharding.kube.handlers")
    with outage(world, operator):
        world.upload(2)
    # The final status conflicts with this edit for as long as the watch is held.
    world.cluster.patch(ROUNDS, NAMESPACE, "round", {"metadata": {"finalizers": None}})
    world.cluster.wait(lambda: world.bucket.stat(OUTPUT), "the model")
    world.cluster.wait(lambda: "round ended" in caplog.text, "the end of the round")
    world.delete()
    operator.until_idle()
    assert not operator.operator.reconcilers


def test_outage_takes_no_time_from_the_deadline(world, operator):
    # Fail only the rereads, so that no failed read of the Secret stops the deadline instead.
    operator.operator.availability.record_failed_attempt(TimeoutError())
    failing = world.cluster.api["get", ROUND_PATH] << 503
    until_rereads_fail(world)
    world.ahead = 4000
    until_rereads_fail(world)
    world.cluster.api._payloads.remove(failing)
    until_reconciled(world, operator, 2)
    world.upload(2)
    world.wait_for_end()
    world.check_success([1, 2])


def series_steps(world):
    requests = list(world.cluster.api.history)
    return sum("labelSelector" in request.params for request in requests)


@pytest.fixture
def training(world):
    """A collecting series whose operator polls the invitation of a member."""
    training = Training(world)
    body = training.apply(members=members("123"), template={"updates": UPDATES})
    invite(world.bucket, body, "3")
    operator = world.operator()
    training.until_round(1, "Collecting")
    # A step that the outage interrupts is repeated, and would read the series in any case.
    steps = None
    while steps != series_steps(world):
        steps = series_steps(world)
        until_reconciled(world, operator, 3)
    return training


def test_series_revokes_a_removed_member_without_its_watch(world, training):
    with outage(world, world.operators[0]):
        training.patch(members=members("12"))
    world.cluster.wait(lambda: access_document(world.bucket, "3").get("revoked"), "the revocation")


def test_deleted_series_ends_its_sites_without_its_watch(world, training):
    with outage(world, world.operators[0]):
        world.cluster.delete(SERIES, NAMESPACE, "digits")
    world.cluster.wait(lambda: training.pointer().state is SeriesState.FAILED, "the pointer")
