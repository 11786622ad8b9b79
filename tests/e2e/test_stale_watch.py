"""An operator loses the API server, and its requests recover long before its watches do."""

import json
import time

import pytest
from e2e.conftest import keys
from support.chart import render
from support.e2e.api_relay import ApiRelay
from support.e2e.namespace import Namespace
from support.e2e.series import Series
from support.e2e.waiting import wait_for

from gradsharding.api.pointer import SeriesState

pytestmark = [pytest.mark.cluster, pytest.mark.soak, pytest.mark.timeout(600)]

WATCH_DELAY_SECONDS = 45
DEADLINE_SECONDS = 30
CHANGED = ("deleted", "replaced", "suspended")


@pytest.fixture
def workspace(api):
    namespace = Namespace(api, keys(), "stale-watch")
    yield namespace
    namespace.remove()


@pytest.fixture
def relay():
    relay = ApiRelay()
    yield relay
    relay.close()


@pytest.fixture
def operator(workspace, relay, start_operator, tmp_path):
    """An operator behind the relay, with only the chart's Role."""
    for (kind, _, namespace), body in render(namespace=workspace.name).items():
        if namespace == workspace.name and kind in ("ServiceAccount", "Role", "RoleBinding"):
            workspace.apply(body)
    token = workspace.kubectl("create", "token", "averager").stdout.strip()
    operator = start_operator(workspace, command=relay.command(tmp_path, token))
    yield operator
    operator.stop()


def output_of(name):
    return f"{name}/model.safetensors"


def round_of(federation, name, count, **changes):
    settings = {"updates_minCount": count, "updates_maxCount": count, "function_shards": 1}
    return federation.manifest(name, output_of(name), **settings, **changes)


def replace_round(workspace, body):
    """Replace a round at once, as if another operator had cleaned up."""
    name = body["metadata"]["name"]
    release = json.dumps({"metadata": {"finalizers": None}})
    workspace.kubectl("delete", "agground", name, "--wait=false")
    workspace.kubectl("patch", "agground", name, "--type=merge", "-p", release)
    workspace.apply(body)


@pytest.mark.parametrize("silently", [False, True], ids=["reset", "hang"])
def test_changes_during_an_outage_apply_before_the_watch_recovers(
    workspace, federation, relay, operator, silently
):
    def has_model(name):
        return federation.bucket.stat(output_of(name)) is not None

    federation.upload(1, 2)
    series = Series(workspace, federation, "abandoned", {"function_shards": 1}, rounds=2)
    pointer = series.until(1)
    for name in CHANGED:
        workspace.apply(round_of(federation, name, 2))
    workspace.apply(round_of(federation, "kept", 2, updates_deadlineSeconds=DEADLINE_SECONDS))
    deadline = time.monotonic() + DEADLINE_SECONDS
    for name in (*CHANGED, "kept", "abandoned-1"):
        workspace.until(name, "Collecting")
        wait_for("the finalizer", lambda n=name: "finalizers" in workspace.round(n)["metadata"])
    assert not any("fieldSelector" in line for line in relay.requests), "a healthy reread"

    relay.cut(silently=silently)
    workspace.kubectl("delete", "agground", "deleted", "--wait=false")
    workspace.kubectl("delete", "aggseries", "abandoned")
    workspace.patch("suspended", {"suspend": True})
    replace_round(workspace, round_of(federation, "replaced", 3))
    federation.upload(2, 2)
    series.send(pointer)
    wait_for("the operator has noticed the outage", lambda: operator.get("/readyz") is None)
    wait_for("the deadline has passed", lambda: time.monotonic() > deadline)

    relay.repair(delay_watches=True)
    release_at = time.monotonic() + WATCH_DELAY_SECONDS
    wait_for("the model of the unchanged round", lambda: has_model("kept"), 180)
    wait_for("the end of the delay", lambda: time.monotonic() > release_at)
    assert [name for name in (*CHANGED, "training/1") if has_model(name)] == []
    series.until(1, SeriesState.FAILED)  # tells the sites of the deletion

    relay.release_watches()
    workspace.success_of("kept")
    assert federation.result(output_of("kept")) == federation.expected()
    for name, folder in (("deleted", "deleted"), ("abandoned-1", "training/1")):
        wait_for(f"round {name} is gone", lambda n=name: workspace.round(n) is None)
        assert not has_model(folder)
        assert federation.is_clean(output_of(folder))
    workspace.until("suspended", "Suspended")
    workspace.patch("suspended", {"suspend": False})
    workspace.success_of("suspended")
    federation.upload(3, 2)
    workspace.success_of("replaced")
    assert federation.result(output_of("replaced")) == federation.expected()
