"""A restarting MinIO may deny that a key or a bucket exists. That costs a site time, and no more."""

import time
from contextlib import contextmanager
from urllib.parse import unquote, urlsplit

import pytest
from simulation.features import members, secure
from simulation.ledger import POINTER
from simulation.scheduler import Violation

from gradsharding._shared.store.wire.response import Response
from gradsharding.errors.reason import Reason

pytestmark = pytest.mark.parametrize("start_real", ["run"], indirect=True)

SITES = {
    "credentials": {},
    "invited": {"members": members("ab")},
    "compressed": {"members": members("ab"), "compression": "Int8"},
    "secure": secure("abc") | {"min_count": 3},
}
RECONNECT_SECONDS = 15


@contextmanager
def denying(world, code, is_denied, server="MinIO"):
    """Give the sites a 404 whenever ``is_denied(path)``. Yields the paths that got one."""
    denied = []

    def deny(method, url):
        path = unquote(urlsplit(url).path)
        is_affected = code == "NoSuchBucket" or method in ("GET", "HEAD")
        if not (is_affected and is_denied(path)):
            return None
        denied.append(path)
        body = f"<Error><Code>{code}</Code></Error>".encode()
        return Response(404, {"Server": server}, body, world.store.origin)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.network, "intercept", deny)
        yield denied


def await_training(world):
    for site in world.sites.values():
        site.training_seconds = 10
    world.run_until(lambda: len(world.ledger.trainings) == len(world.sites))


def assert_nothing_is_lost(world):
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2]
    assert len(world.ledger.trainings) == 2 * len(world.sites)
    assert all(len(world.ledger.participants(number)) == len(world.sites) for number in (1, 2))


@pytest.mark.parametrize("code", ["NoSuchKey", "NoSuchBucket"])
@pytest.mark.parametrize("kind", SITES)
def test_sites_keep_their_training_while_everything_seems_deleted(start_real, kind, code):
    world = start_real(rounds=2, **SITES[kind])
    await_training(world)
    if kind == "secure":  # this series' Shares phase is too short for an outage of any kind
        world.run_until(lambda: "1/updates/.secure/shares.json" in world.ledger.objects)
    messages = []
    world.tell = messages.append
    until = time.monotonic() + RECONNECT_SECONDS
    with denying(world, code, lambda _path: time.monotonic() < until) as denied:
        assert_nothing_is_lost(world)
    assert denied
    assert not [message for message in messages if "deleted" in message]


@pytest.mark.parametrize("code", ["NoSuchKey", "NoSuchBucket"])
@pytest.mark.parametrize("kind", SITES)
def test_sites_survive_one_false_response_for_every_key(start_real, kind, code):
    world = start_real(rounds=2, **SITES[kind])
    asked = set()

    def is_first(path):
        request = (world.scheduler.process.name, path)
        is_new = request not in asked
        asked.add(request)
        return is_new

    with denying(world, code, is_first) as denied:
        assert_nothing_is_lost(world)
    assert any(path.endswith("/model.safetensors") for path in denied)


@pytest.mark.parametrize(
    ("kind", "code", "cause"),
    [
        ("credentials", "NoSuchBucket", "NoSuchBucket"),
        ("invited", "NoSuchBucket", "NoSuchBucket"),
        ("invited", "NoSuchKey", "series was deleted"),
    ],
)
def test_lasting_absence_ends_the_sites(start_real, kind, code, cause):
    world = start_real(rounds=2, **SITES[kind])
    await_training(world)
    deleted = time.monotonic()
    with (
        denying(world, code, lambda _path: True),
        pytest.raises(Violation, match=f"join exits.*{cause}"),
    ):
        world.settle()
    assert RECONNECT_SECONDS < time.monotonic() - deleted < 60


def test_sites_do_not_doubt_a_deletion_from_another_store(start_real, caplog):
    world = start_real(rounds=2, **SITES["invited"])
    await_training(world)
    with (
        denying(world, "NoSuchKey", lambda _path: True, server="SeaweedFS"),
        pytest.raises(Violation, match=r"join exits.*series was deleted"),
    ):
        world.settle()
    assert "is missing" not in caplog.text


@pytest.mark.parametrize("code", ["NoSuchKey", "NoSuchBucket"])
def test_invited_site_that_starts_during_a_restart_waits_and_says_why(start_real, code, caplog):
    world = start_real(rounds=2, **SITES["invited"])
    until = time.monotonic() + RECONNECT_SECONDS
    with denying(world, code, lambda _path: time.monotonic() < until) as denied:
        assert_nothing_is_lost(world)
    assert ".access/" in denied[0]
    assert "is missing: asking again for 20 s" in caplog.text


def test_site_sends_no_update_once_the_pointer_stays_missing(start_real):
    world = start_real(rounds=2)
    await_training(world)
    until = time.monotonic() + 50
    with denying(world, "NoSuchKey", lambda path: path.endswith(POINTER)):
        world.run_until(lambda: time.monotonic() > until)
    assert not world.ledger.stored_updates(1)
