"""What the operator tells Prometheus, Flux and pipelines about work that waits or has failed."""

import threading
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.backups import lose_cluster, restore
from support.inline_platform import InlinePlatform
from support.kubernetes_mock import NAMESPACE, ROUNDS
from support.operator_series import Training
from support.operators import FAST
from support.round_kit import manifest

from gradsharding.errors import RoundFailed, StoreRefused, StoreUnreachable
from gradsharding.errors.reason import Reason
from gradsharding.kube.runtime.availability import Backoff

ROUNDS_PATH = f"/apis/gradsharding.dev/v1alpha1/namespaces/{NAMESPACE}/aggregationrounds"


@pytest.fixture(autouse=True)
def quick_gauges(world):
    world.timing = replace(FAST, counters=0.0, gauge=0.02)


def until_blocked(world, operator, expected):
    """Wait until a scrape has exactly these values, by kind and reason."""

    def scraped():
        _, text = operator.get("/metrics")
        return {
            (sample.labels["kind"], sample.labels["reason"]): sample.value
            for family in text_string_to_metric_families(text)
            for sample in family.samples
            if sample.name == "gradsharding_blocked"
        }

    world.cluster.wait(lambda: scraped() == expected, f"the blocked work {expected}")


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (StoreUnreachable("injected outage"), "StoreUnreachable"),
        (StoreRefused("injected denial", "InvalidAccessKeyId"), "StoreDenied"),
    ],
)
def test_work_counts_as_blocked_until_its_store_is_repaired(world, error, reason):
    is_broken = threading.Event()

    def fail(_operation, _key):
        if is_broken.is_set():
            raise error

    operator = world.operator(on_operation=fail)
    training = Training(world)
    training.apply()
    training.until_round(1, "Collecting")
    until_blocked(world, operator, {})

    is_broken.set()
    until_blocked(world, operator, {("round", reason): 1, ("series", reason): 1})
    is_broken.clear()
    until_blocked(world, operator, {("round", reason): 0, ("series", reason): 0})


def test_suspended_work_does_not_count_as_blocked(world):
    operator = world.operator()
    training = Training(world)
    world.secret("store")
    training.apply()
    world.apply()
    labels = [("round", "SecretUnusable"), ("series", "SecretUnusable")]
    until_blocked(world, operator, dict.fromkeys(labels, 1))

    training.patch(suspend=True)
    world.patch(suspend=True)
    until_blocked(world, operator, dict.fromkeys(labels, 0))


def test_operator_without_its_permissions_counts_as_blocked(world):
    world.wiring["backoff"] = Backoff(first=0.05, longest=0.05)
    refusal = world.cluster.api["get", ROUNDS_PATH] << 403
    operator = world.operator(waits=True)
    until_blocked(world, operator, {("operator", "ApiForbidden"): 1})
    world.cluster.api._payloads.remove(refusal)
    until_blocked(world, operator, {("operator", "ApiForbidden"): 0})


def test_reconciliations_of_an_orphan_are_counted(world):
    """Otherwise the alert for an unresponsive operator would fire."""
    training = Training(world)
    training.apply()
    world.operator()
    training.until_round(1, "Collecting")
    _, [round_] = lose_cluster(world)
    restore(world, ROUNDS, round_)

    operator = world.operator()
    until_blocked(world, operator, {("round", "AwaitingSeries"): 1})
    before = operator.passes
    world.cluster.wait(lambda: operator.passes > before, "another reconciliation")


def test_round_of_a_pipeline_fails_like_a_single_round(world):
    class WithoutImage(InlinePlatform):
        async def prepare(self, *_):
            raise RoundFailed(Reason.FUNCTIONS_NOT_STARTING, "the image does not exist")

    def platform(*_):
        return WithoutImage(world.operators[-1].store.origin)

    world.operator(wiring={"choose_platform": lambda *_: platform})
    world.upload(1, 2)
    store = {"endpoint": "http://store.svc:9000", "credentialsSecretName": "store"}
    body = manifest(store=store, updates_maxCount=2)
    workflow = {"apiVersion": "argoproj.io/v1alpha1", "kind": "Workflow", "name": "nightly"}
    owner = workflow | {"uid": "workflow", "controller": True}
    body["metadata"] = {"name": "round", "ownerReferences": [owner]}
    world.cluster.create(ROUNDS, NAMESPACE, body)

    failure = world.wait_for_end("False", "FunctionsNotStarting")
    conditions = world.get()["status"]["conditions"]
    assert conditions[3:] == [failure, failure | {"type": "Stalled", "status": "True"}]
