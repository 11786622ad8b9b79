"""The real operator shows what sites have reported, in the status and as an Event."""

from support.member_series import UPDATES, members
from support.operator_series import Training
from support.round_kit import tensors, upload

from gradsharding._coordinator.rounds.state.warnings import warnings_in
from gradsharding._shared.documents.status_notice import SiteState, status_key

CODE = "SiteEnded"
PREFIX = "digits/1/updates/"


def messages(training):
    warnings = warnings_in(training.get().get("status", {}))
    return [warning.message for warning in warnings if warning.code == CODE]


def test_series_warns_until_the_site_has_delivered(world, eager):
    training = Training(world)
    updates = UPDATES | {"deadlineSeconds": 3600}
    training.apply(rounds=1, members=members(["north", "south"]), template={"updates": updates})
    world.operator()
    training.until_round(1, "Collecting")
    world.bucket.put(status_key(PREFIX, "south"), SiteState.STARTED.body)
    world.bucket.put(status_key(PREFIX, "north"), SiteState.DISK_FULL.body)

    [message] = world.cluster.wait(lambda: messages(training), "the warning")
    assert "disk full (north)" in message
    assert "south" not in message
    progress = world.condition("Succeeded", "digits-1")["message"]
    assert "disk full (north), started (south)" in progress
    assert "ignored" not in progress
    world.cluster.wait(lambda: training.events(CODE), "the Event")

    upload(world.bucket, "north.safetensors", tensors(1, 400), 10, PREFIX)
    world.cluster.wait(lambda: not messages(training), "the end of the warning")
    assert len(training.events(CODE)) == 1
