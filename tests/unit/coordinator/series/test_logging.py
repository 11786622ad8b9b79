"""A runner logs what it does for a series and why it waits, and never logs a secret."""

import logging
import re

import pytest
from support.access_world import BOTH, HOUR, POINTER, World, large, series
from support.memory_store import MemoryStore
from support.stepped_series import update_key

from gradsharding._coordinator.members.keeper import POLL_SECONDS
from gradsharding._coordinator.members.receipts import CHECK_SECONDS
from gradsharding._shared.store.wire.error_mapping import rejection_error


@pytest.fixture
def world(caplog):
    """Also check every record of the test for secrets, and for a level that Python would print."""
    caplog.set_level(logging.DEBUG, "gradsharding")
    with MemoryStore() as store:
        yield World(store)
    for record in caplog.get_records("call"):
        message = record.getMessage()
        assert record.levelno <= logging.INFO
        assert "://" not in message
        assert not re.search("[0-9a-f]{32}", message)  # the random part of a document's key


def logged(caplog, text):
    return [message for message in caplog.messages if text in message]


def refuse(world, operation, part=""):
    """Make the store deny an operation, with the error that the S3 transport raises."""

    def before(requested, key):
        if requested == operation and part in key:
            raise rejection_error("store", "federation", f"write {key!r}", 403, "AccessDenied")

    world.store.before = before


def test_renewal_is_logged_only_when_it_happens(world, caplog):
    world.invite("north")
    assert logged(caplog, "issued the access of 'north' for 3600 s")
    keeper = world.keeper()
    keeper.renew(large(1))
    caplog.clear()
    keeper.renew(large(1))
    assert caplog.messages == []
    world.clock.now += HOUR / 2
    keeper.renew(large(1))
    assert len(logged(caplog, "renewed the access of 'north'")) == 1


def test_revocation_is_logged_with_its_cause(world, caplog):
    world.invite("north")
    world.invite("north", replaces=True)
    assert logged(caplog, "revoked the invitation of 'north' (replaced)")
    world.keeper().renew(large(1))
    refuse(world, "list_uploads")
    world.keeper(["south"]).renew(large(1))
    assert logged(caplog, "revoked the invitation of 'north' (removed)")
    [discarded] = logged(caplog, "cannot abort the uploads of 'north'")
    assert "AccessDenied" in discarded


def test_reissued_upload_is_logged_without_its_id(world, caplog):
    key = update_key(1, "north")
    world.invite("north")
    keeper = world.keeper()
    keeper.announce(large(1))
    assert not logged(caplog, "reissuing")
    [removed] = world.bucket.list_uploads(key)
    world.bucket.abort_upload(key, removed)
    world.clock.now += CHECK_SECONDS
    keeper.renew(large(1))
    [reissued] = world.bucket.list_uploads(key)
    assert logged(caplog, "reissuing the multipart upload of 'north' for round 1")
    assert removed not in caplog.text
    assert reissued not in caplog.text


def test_refused_document_is_logged_once(world, caplog):
    for name in BOTH:
        world.invite(name)
    keeper = world.keeper()
    refuse(world, "put_over", ".access/north/")
    keeper.renew(large(1))
    keeper.renew(large(1))
    [discarded] = logged(caplog, "cannot update the access of 'north'")
    assert "AccessDenied" in discarded


def test_pointer_writes_and_pruning_are_logged(world, caplog):
    session = world.session(series(retention={"rounds": 2}))
    world.open(session)
    world.open(session)
    assert len(logged(caplog, "wrote the pointer: round 1 is Collecting")) == 1
    for _ in range(3):
        world.commit(session)
        world.open(session)
    assert logged(caplog, "wrote the pointer: round 1 is Aggregating")
    refuse(world, "delete")
    session.maintain()
    [discarded] = logged(caplog, "cannot prune round 1")
    assert "AccessDenied" in discarded
    assert not logged(caplog, "pruned round")
    refuse(world, None)
    world.commit(session)
    world.open(session)
    session.maintain()
    assert logged(caplog, "pruned round 1")


def test_wait_for_expired_members_is_logged_once(world, caplog):
    for name in BOTH:
        world.invite(name)
    world.open(world.session(series()))
    world.clock.now += HOUR
    session = world.session(series())
    session.read_pointer()
    session.observe()
    for _ in range(2):
        world.clock.now += POLL_SECONDS
        session.renew_access()
        assert session.shortage(1, session.start_round(resume=True))
    assert len(logged(caplog, "the access of 'north' expired before its renewal")) == 1
    assert len(logged(caplog, "round 1 waits without a deadline")) == 1


def test_evaluations_log_the_wait_a_refusal_and_the_freeze(world, caplog):
    session = world.session(series(evaluation={"deadlineSeconds": 100}))
    world.open(session)
    session.renew_access()
    assert logged(caplog, "waiting for the evaluation of model 0 by north, south")
    world.clock.now += 100
    refuse(world, "put_over", f"{POINTER}.evaluations/")
    session.renew_access()
    assert logged(caplog, "cannot record evaluations")
    refuse(world, None)
    world.clock.now += POLL_SECONDS
    session.renew_access()
    assert logged(caplog, "froze the evaluations of model 0, with 0 of 2 members")
