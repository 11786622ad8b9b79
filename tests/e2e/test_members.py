"""Series with members on Knative. Sites are ``join`` processes that have only an invitation."""

import json
import sys

import pytest
import safetensors.numpy
import urllib3
from support.e2e.waiting import wait_for
from support.member_scenario import MODEL, START, Scenario, Site

from gradsharding.kube.rounds.status import parse_time

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.xdist_group("members")]

LIFETIME = 15
"""Seconds. URLs are renewed after a third, which leaves ten for a machine that other tests share."""
ENDED_LIFETIME = 36
"""The shortest that ``invite`` accepts for a finished series."""


@pytest.fixture
def north(tmp_path):
    site = Site("north", tmp_path, sys.executable)
    yield site
    site.kill()
    print(site.log)


def deliver(bucket, member, number):
    body = safetensors.numpy.save({"w": START}, metadata={"num_examples": "10"})
    bucket.put(f"sites/{number}/updates/{member}.safetensors", body)


def test_sites_need_one_file_for_the_life_of_a_series(coordinator, federation, tmp_path):
    coordinator.changes = {"best": {"metric": "loss", "mode": "Min"}}
    Scenario(coordinator, federation.bucket, tmp_path, lifetime=LIFETIME).run()
    assert "MembersNotShielded" not in coordinator.warnings

    assert coordinator.columns() == ["7", "7", "7", "Finished", "2/2", "1"]
    expected = {
        "round": 7,
        "members_missing": 0,
        "members_expired": 0,
        "blocked_by_silence": 0,
        "last_model_timestamp_seconds": parse_time(coordinator.get()["status"]["lastModelTime"]),
    }
    wait_for("the gauges of a finished series", lambda: coordinator.gauges() == expected)
    coordinator.apply(["north", "west"], 8)
    deliver(federation.bucket, "north", 8)
    waiting = ["8", "8", "7", "Collecting", "1/2", "1"]
    wait_for("one delivery", lambda: coordinator.columns() == waiting)
    wait_for("one missing member", lambda: coordinator.gauges()["members_missing"] == 1)
    assert "waiting_since_timestamp_seconds" in coordinator.gauges()
    coordinator.namespace.kubectl("delete", "aggseries", coordinator.name)
    wait_for("the removal of the gauges", lambda: not coordinator.gauges())
    wait_for("the cleanup", lambda: coordinator.namespace.round(f"{coordinator.name}-8") is None)


def test_member_reads_nothing_of_the_other_updates(coordinator, federation, tmp_path):
    bucket = federation.bucket
    bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
    deliver(bucket, "north", 1)
    other = safetensors.numpy.save({"w": START + 1}, metadata={"num_examples": "10"})
    bucket.put("sites/1/updates/south.safetensors", other)
    coordinator.apply(["north", "south"], 1)
    coordinator.invite("north", tmp_path / "north.json", 3600)
    coordinator.start()
    coordinator.wait_until_finished()

    url = json.loads((tmp_path / "north.json").read_text())["url"]
    reads = urllib3.request("GET", url).json()["urls"]["reads"]
    seen = b"".join(urllib3.request("GET", read["url"]).data for read in reads)
    assert bucket.etag("sites/1/updates/north.safetensors").encode() in seen
    assert bucket.etag("sites/1/updates/south.safetensors").encode() not in seen


@pytest.mark.soak  # tests/integration/kube/loop covers the logic.
def test_absent_member_is_named_and_finished_series_outlives_its_urls(
    coordinator, federation, north
):
    bucket, members = federation.bucket, ["north", "slow"]
    bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
    for number in (1, 2, 3):
        deliver(bucket, "north", number)
    coordinator.apply(members, 3, minCount=1, deadlineSeconds=1)
    coordinator.start()
    north.start("--wait-for-rounds")
    coordinator.wait_until_finished()
    [event] = wait_for("the Event", lambda: coordinator.namespace.events("MemberUnused"))
    assert "slow" in event
    assert "north" not in event

    # A finished series is checked for new invitations every 30 s, and at once by a new operator.
    coordinator.invite("north", north.folder.parent / "unsent.json", ENDED_LIFETIME)
    coordinator.kill()
    coordinator.start()
    coordinator.invite("north", north.file, ENDED_LIFETIME)
    north.wait_for("the end", lambda: "waiting for more rounds" in north.log)
    url = north.invitation["url"]
    north.wait_for("the expiry of its URL", lambda: urllib3.request("GET", url).status == 403)
    coordinator.apply(members, 4, minCount=1)
    north.release(4)
    north.wait_for("its update", lambda: bucket.stat("sites/4/updates/north.safetensors"))

    wait_for("only slow is awaited", lambda: coordinator.get()["status"].get("awaited") == ["slow"])
    assert "Awaited: slow " in coordinator.describe("aggseries", coordinator.name)
    assert "Awaited: slow " in coordinator.describe("agground", f"{coordinator.name}-4")

    # The round's own list is outdated when the next operator finds all of its updates.
    coordinator.kill()
    deliver(bucket, "slow", 4)
    coordinator.apply(["north"], 4, minCount=1)
    coordinator.start()
    coordinator.wait_until_finished()
    manifest = federation.document(MODEL.format(round=4))
    assert manifest["members"] == ["north"]
    assert [one["key"] for one in manifest["rejected"]] == ["sites/4/updates/slow.safetensors"]
