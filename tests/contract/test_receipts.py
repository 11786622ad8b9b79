"""A real site learns from its access document what became of its update."""

import time
from contextlib import ExitStack

import numpy as np
import pytest
import safetensors.numpy
from support.cli_runner import CliRunner
from support.e2e.waiting import wait_for
from support.member_scenario import MODEL, PATIENCE, POINTER

from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._coordinator.members.receipts import CHECK_SECONDS
from gradsharding._tools.session.resources import read_series
from gradsharding.api.pointer import Model, Pointer, SeriesState
from gradsharding.client import Federation
from gradsharding.errors import ModelWarning

SITES = ["north", "south", "west"]
KEY = "sites/1/updates/north.safetensors"


def weights(value):
    return {"w": np.full(4, value, np.float32), "b": np.full(2, value, np.float32)}


@pytest.fixture
def runner(desk):
    runner = CliRunner(desk, {})
    runner.apply(SITES, 1)
    desk.bucket.put(MODEL.format(round=0), safetensors.numpy.save(weights(0)))
    yield runner
    runner.kill()


@pytest.fixture
def connect(desk):
    """Return a function that starts the site again, which closes its previous Federation."""
    with ExitStack() as running:

        def start(invitation):
            running.close()
            site = Federation(urls=invitation, state_dir=desk.folder / "state")
            return running.enter_context(site)

        yield start


def test_restarted_site_replaces_its_rejected_update_in_the_same_round(desk, runner, connect):
    invitation = desk.folder / "north.json"
    runner.invite("north", invitation, 3600)
    for name in ("south", "west"):
        body = safetensors.numpy.save(weights(1), {"num_examples": "1"})
        desk.bucket.put(f"sites/1/updates/{name}.safetensors", body)
    runner.start()

    def start_site():
        site = connect(invitation)
        told = []
        assert site.wait(poll_seconds=0.1, tell=told.append).round == 1
        return site, told

    site, _ = start_site()
    assert site.rejection is None
    with pytest.warns(ModelWarning):
        site.upload({"w": weights(9)["w"]}, num_examples=1)
    wait_for("the rejection", lambda: start_site()[0].rejection, PATIENCE)
    assert f"round 1 rejects {KEY!r}" in runner.output()

    runner.kill()
    runner.start()
    site, told = start_site()
    assert "'b'" in site.rejection
    assert [message for message in told if site.rejection.rstrip(".") in message]
    assert site.upload(weights(4), num_examples=1).bytes_sent
    runner.wait_until_finished()
    model = safetensors.numpy.load(desk.bucket.get(MODEL.format(round=1)))
    assert model["b"].tolist() == [2, 2]


def test_removed_upload_is_sent_again_and_a_completed_one_is_not(desk, runner, connect):
    bucket = desk.bucket
    model = Model(
        desk.name, MODEL.format(round=0), bucket.stat(MODEL.format(round=0)).etag, 2 << 30
    )
    fields = (1, 1, desk.name, "sites/1/updates/", 2, None, None, "Weights", model)
    pointer = Pointer("sites", SeriesState.COLLECTING, *fields)
    bucket.put(POINTER, pointer.to_json())
    skipped = []
    series = read_series(runner.file)
    keeper = AccessKeeper(series, (bucket,) * 3, tuple, lambda: time.time() + sum(skipped))
    invitation = keeper.invite("north", pointer, 3600, False).invitation
    update = {"w": np.zeros(9 << 20, np.float32)}

    def check_uploads():
        skipped.append(CHECK_SECONDS)
        keeper.renew(pointer)

    def start_site():
        site = connect(invitation)
        site.wait(poll_seconds=0.1)
        return site

    keeper.renew(pointer)
    [removed] = bucket.list_uploads(KEY)
    bucket.abort_upload(KEY, removed)
    check_uploads()
    sent = start_site().upload(update, num_examples=1)
    assert sent.etag == bucket.stat(KEY).etag
    assert sent.etag.endswith("-3")

    check_uploads()
    assert start_site().upload(update, num_examples=1).bytes_sent == 0
    assert not bucket.list_uploads(KEY)
