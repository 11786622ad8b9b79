"""Access documents follow the pointer and the members, through crashes and races."""

import itertools
import json
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime
from urllib.parse import urlsplit

import pytest
from support.access_world import (
    AGGREGATING,
    BOTH,
    COLLECTING,
    FAILED,
    HOUR,
    POINTER,
    World,
    large,
    series,
)
from support.memory_store import MemoryStore
from support.round_kit import Clock, keys_under
from support.stepped_series import model_key, update_key
from support.sweeps import crossed

from gradsharding._coordinator.members.keeper import ENDED_POLL_SECONDS, GRACE_SECONDS, POLL_SECONDS
from gradsharding._coordinator.rounds.collection.config_files import config_files
from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._coordinator.series.session import PointerChanged
from gradsharding._shared.documents.invitation import Revocation
from gradsharding._shared.store.credentials import Credentials
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding.errors.reason import WarningCode


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def test_members_read_only_existing_models_patches_and_config(world):
    spec = series(
        compression="Int4",
        best={"metric": "loss", "mode": "Min"},
        retention={"rounds": 2},
        rounds=4,
    )
    north, session = world.invite("north", spec), world.session(spec)
    assert world.read(north).urls is None
    world.open(session)
    assert world.reads(north) == {POINTER, model_key(0), "0/config.json"}
    for number, loss in enumerate([0.9, 0.1, 0.5, 0.6], 1):
        [update] = world.read(north).urls.updates
        assert (world.key(update.put), update.multipart) == (update_key(number, "north"), None)
        world.commit(session, loss)
        world.open(session)
        session.maintain()
        assert world.reads(north) <= set(keys_under(world.bucket, ""))
    document = world.read(north)
    assert (document.best.key, document.urls.updates) == (model_key(1), ())
    assert [world.key(one.url) for one in document.urls.config] == ["4/config.json"]
    assert world.reads(north) == {
        *(POINTER, model_key(4), model_key(1), "4/config.json"),
        *(f"{model_key(number)}.manifest.json" for number in (1, 2, 3, 4)),
        *(f"{model_key(number)}.patch" for number in (3, 4)),
    }
    late = world.invite("south", spec)
    assert world.reads(late) == world.reads(north)


def test_member_cannot_read_a_key_that_it_can_write(world):
    own = update_key(9, "north")  # a later round's, if the series is extended
    world.bucket.put(own, b"model")
    spec = series(initialModel={"key": own})
    north, south = (world.invite(name, spec) for name in BOTH)
    world.open(world.session(spec))
    assert own in world.reads(south) - world.reads(north)


def test_revocation_and_documents_precede_the_pointer(world):
    (north, south), session = map(world.invite, BOTH), world.session(series())
    world.open(session)
    world.commit(session)
    session.update(series(["north"]))
    requests = world.record()
    world.open(session)
    writes = [key for op, key in requests if op == "put_over"]
    assert writes == [world.key(south.url), world.key(north.url), POINTER]
    assert world.read(south) == Revocation("south", "removed")
    session.update(series())
    session.renew_access()
    again = world.invite("south")
    assert model_key(1) in world.reads(again)
    assert world.read(south) == Revocation("south", "removed")


def test_raising_rounds_continues_a_finished_series(world):
    north, session = world.invite("north"), world.session(series(rounds=1))
    world.open(session)
    world.commit(session)
    world.open(session)
    session.update(series(rounds=2))
    world.open(session)
    assert session.pointer.stored.rounds == 2
    assert [one.round for one in world.read(north).urls.updates] == [2]


def test_runner_that_fell_behind_leaves_documents_alone(world):
    north, ahead, behind = world.invite("north"), world.session(series()), world.session(series())
    world.open(ahead)
    world.open(behind)
    world.commit(ahead)
    world.open(ahead)
    with pytest.raises(PointerChanged):
        behind.publish(Announcement(COLLECTING, 1, 10.0))
    behind.renew_access()
    assert [one.round for one in world.read(north).urls.updates] == [2]


def test_renewal_keeps_a_document_whose_pointer_is_about_to_follow(world):
    north, other = world.invite("north"), world.keeper()
    world.keeper().announce(large(2))
    other.renew(large(1))
    assert world.read(north).urls.updates[0].round == 2
    world.clock.now += 61
    other.renew(large(1))
    assert world.read(north).urls.updates[0].round == 1
    world.assert_uploads_are_those_of(north)


def test_upload_is_restored_after_revoking_a_duplicate_invitation(world):
    """Revoking the older of two simultaneous invitations aborts every upload of their member."""
    keeper = world.keeper()
    older = keeper.invite("north", large(1), HOUR, False).invitation
    keeper.renew(large(1))
    key = world.key(older.url)
    body = world.bucket.get(key)
    world.bucket.delete([key])
    world.clock.now += 1
    newer = world.keeper().invite("north", large(1), HOUR, False).invitation
    keeper.renew(large(1))
    world.bucket.put(key, body)
    keeper.renew(large(1))
    assert world.read(older) == Revocation("north", "replaced")
    world.assert_uploads_are_those_of(newer)


def test_upload_that_no_document_names_is_aborted_in_the_next_round(world):
    north, keeper = world.invite("north"), world.keeper()
    keeper.announce(large(1, FAILED))
    # A runner was about to retry the round, and crashed before it wrote the document.
    world.bucket.create_upload(update_key(1, "north"))
    keeper.announce(large(2))
    world.assert_uploads_are_those_of(north)


def test_invitation_waits_for_its_member_to_be_listed(world):
    unaware = world.keeper(["north"])
    world.clock.now += 1
    south = world.invite("south", lifetime=9 * HOUR)
    unaware.renew(None)
    world.keeper().renew(None)  # admits it, after the other runner got its list
    unaware.renew(None)
    assert world.read(south).invitation.member == "south"
    world.clock.now += GRACE_SECONDS + 1
    unaware.renew(None)
    assert world.read(south) == Revocation("south", "removed")


def test_inviting_again_keeps_the_document_unless_it_is_replaced(world):
    first, second = world.invite("north"), world.invite("north", lifetime=2 * HOUR)
    assert world.key(first.url) == world.key(second.url)
    assert world.read(first).lifetime == 2 * HOUR
    third = world.invite("north", replaces=True)
    assert world.read(first) == Revocation("north", "replaced")
    assert world.read(third).lifetime == HOUR


def test_site_outlives_its_urls(world):
    invitation, session = world.invite("north", lifetime=12), world.session(series())
    world.open(session)
    for _ in range(20):
        world.clock.now += session.renew_access()
        document = world.read(invitation)
        assert world.clock.now <= document.renew_at < document.invitation.expires
        invitation = document.invitation
    assert world.clock.now >= Clock().now + 5 * 12


@pytest.mark.parametrize(("left", "expires", "renewed"), [(600, 600, 200), (None, HOUR, 300)])
def test_temporary_credentials_hasten_renewal(world, left, expires, renewed):
    start, keeper = world.clock.now, world.keeper()
    end = left and datetime.fromtimestamp(start + left, UTC)
    world.store.credentials = Credentials("temporary", "secret", "token", end)
    invitation, is_certain, *_ = keeper.invite("north", None, HOUR, False)
    assert (invitation.expires, is_certain) == (start + expires, left is not None)
    keeper.renew(None)
    for elapsed in (renewed - 1, renewed):
        world.clock.now = start + elapsed
        keeper.renew(None)
        assert (world.read(invitation).invitation.url != invitation.url) == (elapsed == renewed)


def test_rotated_key_signs_at_once(world):
    north, keeper = world.invite("north"), world.keeper()
    keeper.renew(None)
    world.clock.now += 1
    world.store.credentials = Credentials("rotated", "secret")
    keeper.renew(None)
    assert world.read(north).invitation.expires == north.expires + 1


def test_urls_use_the_public_endpoint(world):
    spec = series(store={"publicEndpoint": "https://public.test"})
    world.open(world.session(spec))
    north = world.invite("north", spec)
    urls = world.read(north).urls
    found = [north.url, urls.updates[0].put, *(one.url for one in urls.reads)]
    assert {urlsplit(url).netloc for url in found} == {"public.test"}


@pytest.mark.parametrize(("size", "per_member"), [(100, 1), (2 << 30, 4)])
def test_requests_per_member_and_round_are_bounded(world, size, per_member):
    names = [f"site-{n}" for n in range(20)]
    keeper, model = world.keeper(names), replace(large(1).model, bytes=size)
    for name in names:
        keeper.invite(name, None, HOUR, False)
    keeper.announce(large(1, model=model))
    requests = world.record()
    keeper.announce(large(2, model=model))
    for state in (COLLECTING, AGGREGATING):
        keeper.renew(large(2, state, model=model))
    counts = Counter("site-" in key for _, key in requests)
    assert counts[True] == per_member * len(names)
    assert counts[False] <= 6


def test_session_makes_no_request_until_renewal_is_due(world):
    session = world.session(series())
    delay, requests = session.renew_access(), world.record()
    world.clock.now += 1
    assert (session.renew_access(), requests) == (delay - 1, [])


def test_upload_survives_renewal_and_is_replaced_for_a_new_attempt(world):
    north, keeper = world.invite("north", lifetime=9 * HOUR), world.keeper()
    keeper.announce(large(1))
    [first] = world.read(north).urls.updates
    assert first.multipart.part_bytes * len(first.multipart.parts) >= 8 << 30
    world.clock.now += 4 * HOUR
    keeper.renew(large(1))
    [renewed] = world.read(north).urls.updates
    assert renewed.put != first.put
    upload = first.multipart.upload_id
    assert renewed.multipart.upload_id == upload
    world.bucket.complete_upload(
        first.key, upload, {1: world.bucket.put_part(first.key, upload, 1, b"x")}
    )
    keeper.announce(large(1, unusable=(world.bucket.stat(first.key).etag,)))
    world.assert_uploads_are_those_of(north)
    keeper.announce(large(1, FAILED))
    assert len(world.read(north).urls.updates) == 1  # the round may run again
    world.assert_uploads_are_those_of(north)
    keeper.announce(large(1))
    keeper.is_deleted = True
    keeper.announce(large(1, FAILED))
    assert world.read(north).urls.updates == ()
    world.assert_uploads_are_those_of()


@crossed(survivors=[["north"], []], hook=["before", "after"])
def test_crash_at_every_request_converges_and_leaks_no_upload(world, hook, survivors):
    for limit in itertools.count():
        world.reset()
        invitations, count = {name: world.invite(name) for name in BOTH}, itertools.count()
        world.keeper().announce(large(1))

        def crash(_op, _key, count=count, limit=limit):
            if next(count) >= limit:
                raise StoreUnreachable("crashed")

        setattr(world.store, hook, crash)
        try:
            world.keeper(["north"]).announce(large(2))
        except StoreUnreachable:
            setattr(world.store, hook, lambda *_: None)
        else:
            break
        keeper = world.keeper(survivors)
        keeper.renew(large(1))
        keeper.announce(large(2))
        keeper.announce(large(3))
        world.assert_uploads_are_those_of(*(invitations.pop(name) for name in survivors))
        assert all(world.read(one).revoked == "removed" for one in invitations.values())
    assert limit > 10


@pytest.mark.parametrize(("first", "second"), [*itertools.product(["runner", "replace"], repeat=2)])
def test_race_at_every_request_leaves_one_invitation_and_its_upload(world, first, second):
    for limit in itertools.count():
        world.reset()
        issued, count, raced = [world.invite("north")], itertools.count(), []
        world.keeper().announce(large(1))

        def act(role, issued=issued):
            world.clock.now += 1
            if role == "runner":
                world.keeper().announce(large(2))
            else:
                issued.append(world.keeper().invite("north", large(1), HOUR, True).invitation)

        def interrupt(_op, _key, count=count, limit=limit, act=act, raced=raced):
            if next(count) == limit:
                raced.append(act(second))

        world.store.before = interrupt
        act(first)
        world.store.before = lambda *_: None
        if not raced:
            break
        world.keeper().renew(large(2))
        [valid] = [one for one in issued if not isinstance(world.read(one), Revocation)]
        assert (valid is issued[0]) == ("replace" not in (first, second))
        assert world.read(valid).urls.updates[0].round == 2
        world.assert_uploads_are_those_of(valid)
    assert limit > 8


def test_revocation_needs_no_permission_to_abort(world):
    south = world.invite("south")
    world.keeper().announce(large(1))

    def deny(op, _key):
        if op == "abort_upload":
            raise StoreRefused("denied", "AccessDenied")

    world.store.before = deny
    world.keeper([]).renew(large(1))
    assert world.read(south) == Revocation("south", "removed")


def test_damaged_document_does_not_stop_the_others(world):
    north, south = map(world.invite, BOTH)
    world.bucket.put(world.key(south.url), b"[")
    world.keeper().announce(large(1))
    world.assert_uploads_are_those_of(north)


def test_documents_are_not_copied_as_config_files(world):
    spec = series(pointer={"bucket": "federation", "key": "0/latest.json"})
    world.invite("north", spec)
    assert config_files(world.bucket, spec.round(1, None)) == ["config.json"]


def test_repr_shows_no_url_or_token(world):
    keeper = world.keeper()
    issued = keeper.invite("north", large(1), HOUR, False)
    shown = repr([issued, world.read(issued.invitation), vars(keeper)])
    assert "http://127" not in shown
    assert world.key(issued.invitation.url)[-37:-5] not in shown


def test_suspended_series_is_polled_like_a_finished_one(world):
    assert world.session(series()).renew_access() == POLL_SECONDS
    assert world.session(series(suspend=True)).renew_access() == ENDED_POLL_SECONDS


def test_best_model_follows_added_rounds(world):
    spec = series(best={"metric": "loss", "mode": "Min"}, rounds=1)
    north, session = world.invite("north", spec), world.session(spec)
    session.update(replace(spec, rounds=3))
    for loss in (0.9, 0.5, 0.1):
        world.open(session)
        world.commit(session, loss)
    world.open(session)
    assert world.read(north).best.key == model_key(2)


def test_rotated_session_of_unknown_expiration_signs_at_once(world):
    world.store.credentials = Credentials("about-to-expire", "secret", "token")
    north, keeper = world.invite("north"), world.keeper()
    keeper.renew(None)
    world.clock.now += 1
    world.store.credentials = Credentials("rotated", "secret", "token")
    keeper.renew(None)
    assert world.read(north).invitation.expires == north.expires + 1


@pytest.mark.parametrize(
    ("refused", "members"), [("get", BOTH), ("put_over", BOTH), ("put_over", ["north"])]
)
def test_refused_document_causes_a_warning_and_stops_nobody_else(world, refused, members):
    north, south = map(world.invite, BOTH)
    world.open(world.session(series()))
    world.clock.now += 1

    def deny(op, key):
        if (op, key) == (refused, world.key(south.url)):
            raise StoreRefused("denied", "AccessDenied")

    world.store.before, session = deny, world.session(series(members))
    world.open(session)
    world.commit(session)
    world.open(session)
    assert (session.pointer.stored.round, model_key(1) in world.reads(north)) == (2, True)
    assert model_key(1) not in world.reads(south)
    [warning] = session.maintain().warnings
    assert (warning.code, "south" in warning.message) == (WarningCode.UPKEEP_FAILED, True)
    world.store.before = lambda *_: None
    world.clock.now += session.renew_access()
    session.renew_access()
    assert session.maintain().warnings == ()
    assert isinstance(world.read(south), Revocation) or model_key(1) in world.reads(south)


@pytest.mark.parametrize("refused", ["get", "put_over"])
def test_round_is_not_announced_if_every_document_is_refused(world, refused):
    keys = [world.key(world.invite(name).url) for name in BOTH]

    def deny(op, key):
        if op == refused and key in keys:
            raise StoreRefused("denied", "AccessDenied")

    world.store.before = deny
    with pytest.raises(StoreRefused) as raised:
        world.keeper().announce(large(1))
    assert raised.value.code == "AccessDenied"


@pytest.mark.parametrize(
    "damage", [{"url": None}, {"lifetime": 10**20}, {"runner": {"invited": "today"}}]
)
def test_damaged_document_is_reported_until_its_member_is_invited_again(world, damage):
    (north, south), session = map(world.invite, BOTH), world.session(series())
    key = world.key(south.url)
    world.bucket.put(key, json.dumps(json.loads(world.bucket.get(key)) | damage).encode())
    world.open(session)
    assert model_key(0) in world.reads(north)
    [warning] = session.maintain().warnings
    assert "south" in warning.message
    assert key[-37:-5] not in warning.message
    world.invite("south")
    session.renew_access()
    assert session.maintain().warnings == ()


def test_outage_is_not_waited_out_once_per_member(world):
    names = [f"site-{n}" for n in range(100)]
    keeper, tried = world.keeper(names), []
    for name in names:
        keeper.invite(name, None, HOUR, False)

    def fail(op, key):
        if op == "put_over":
            tried.append(key)
            raise StoreUnreachable("down")

    world.store.before = fail
    with pytest.raises(StoreUnreachable):
        keeper.renew(None)
    assert len(tried) <= 32
