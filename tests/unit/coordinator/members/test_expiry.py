"""Members whose documents lapse are marked, and a series waits while too few others remain."""

import asyncio
import json
from datetime import UTC, datetime

import pytest
from crd.manifests import keyed
from support.access_world import BOTH, COLLECTING, HOUR, POINTER, World, series
from support.memory_store import MemoryStore
from support.round_kit import keys_under, manifest
from support.stepped_series import model_key, update_key
from support.unpinned_series import begin_unpinned

from gradsharding._coordinator.members.expiry import marks_key, read_marks
from gradsharding._coordinator.members.keeper import POLL_SECONDS
from gradsharding._coordinator.series.stepping.step import DeleteRound
from gradsharding._shared.documents.invitation import parse_access
from gradsharding._shared.secure.phases import Phase, message_key, published_key
from gradsharding._shared.store.credentials import Credentials
from gradsharding._tools.running.series_loop import SeriesRun
from gradsharding.api.series import parse_series
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding.errors.reason import WarningCode

MARKS = marks_key(POINTER)
DAY = 24 * HOUR


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def restarted(world, spec=None):
    session = world.session(spec or series())
    session.read_pointer()
    session.renew_access()
    session.observe()
    return session


def after_outage(world, seconds=HOUR, spec=None, names=BOTH):
    """Invite members, open round 1, and start a new runner some time later."""
    for name in names:
        world.invite(name, spec)
    begin_unpinned(world.bucket, spec or series())
    world.open(world.session(spec or series()))
    world.clock.now += seconds
    return restarted(world, spec)


def access_document(bucket):
    [key] = keys_under(bucket, f"{POINTER}.access/north/")
    return json.loads(bucket.get(key))


def poll(world, session):
    world.clock.now += POLL_SECONDS
    session.renew_access()
    return session.expired_members


def shortage(session):
    return session.shortage(session.progress.current, session.start_round(resume=True))


def warnings(session):
    return {warning.code: warning.message for warning in session.maintain().warnings}


@pytest.mark.parametrize(("seconds", "expired"), [(HOUR - 1, ()), (HOUR, BOTH)])
def test_member_expires_only_if_its_document_lapsed(world, seconds, expired):
    session = after_outage(world, seconds)
    assert session.expired_members == expired
    assert (WarningCode.INVITATION_EXPIRED in warnings(session)) == bool(expired)
    assert (world.bucket.get(MARKS) is not None) == bool(expired)


def test_mark_survives_renewals_and_restarts(world):
    after_outage(world)
    world.clock.now += HOUR / 2
    session = restarted(world)
    assert session.expired_members == BOTH
    message = warnings(session)[WarningCode.INVITATION_EXPIRED]
    assert "north, south" in message
    assert "gradsharding invite" in message


def test_mark_is_stored_before_the_renewal_hides_the_lapse(world):
    world.invite("north")
    world.clock.now += HOUR

    def fail(op, key):
        if (op, key) == ("put_new", MARKS):
            raise StoreUnreachable("no connection")

    world.store.before = fail
    with pytest.raises(StoreUnreachable):
        restarted(world)
    world.record()
    assert restarted(world).expired_members == ("north",)


def test_refused_mark_stops_no_renewal_and_is_stored_later(world):
    north = world.invite("north")
    world.clock.now += HOUR

    def deny(op, key):
        if (op, key) == ("put_new", MARKS):
            raise StoreRefused("denied", "AccessDenied")

    world.store.before = deny
    session = restarted(world)
    assert access_document(world.bucket)["expires"] == north.expires + HOUR
    assert set(warnings(session)) == {WarningCode.UPKEEP_FAILED, WarningCode.INVITATION_EXPIRED}
    world.record()
    poll(world, session)
    assert list(read_marks(world.bucket, POINTER)) == ["north"]


def test_document_of_an_expired_member_opens_in_earlier_releases(world):
    after_outage(world)
    released = {"invited", "admitted", "signed", "due", "round", "has_ended", "digest", "can_write"}
    assert set(access_document(world.bucket)["runner"]) == released


@pytest.mark.parametrize("replaces", [False, True])
def test_new_invitation_clears_the_mark(world, replaces):
    session = after_outage(world)
    world.invite("north", replaces=replaces)
    assert poll(world, session) == ("south",)
    assert list(read_marks(world.bucket, POINTER)) == ["south"]


def test_invitation_before_the_restart_leaves_no_mark(world):
    world.invite("north")
    world.clock.now += HOUR
    world.invite("north")
    assert restarted(world).expired_members == ()


def test_removal_clears_the_mark(world):
    session = after_outage(world)
    session.update(series(["north"]))
    assert poll(world, session) == ("north",)


def test_delivery_clears_the_mark_for_every_runner(world):
    session = after_outage(world)
    other = restarted(world)
    world.commit(session)  # north delivers, and the round closes before the next poll
    world.open(session)
    assert session.expired_members == ("south",)
    world.bucket.delete([update_key(1, "north")])
    assert poll(world, other) == ("south",)


def test_update_from_before_the_lapse_counts_only_for_its_round(world):
    world.bucket.put(update_key(1, "north"), b"update")
    session = after_outage(world)
    spec = session.start_round(resume=True)
    assert session.expired_members == BOTH
    assert session.shortage(1, spec) is None
    assert "north, south" in session.shortage(2, spec)


def test_member_without_an_invitation_is_enough_for_a_round(world):
    session = after_outage(world, names=["north"])
    assert session.expired_members == ("north",)
    assert shortage(session) is None


def secure_series(members):
    spec = {
        "rounds": 5,
        "members": members,
        "secureAggregation": {"id": "3f2a", "threshold": len(members) - 1},
        "template": series().template,
        "initialModel": {"key": model_key(0)},
        "pointer": {"bucket": "federation", "key": POINTER},
    }
    return parse_series(manifest() | {"kind": "AggregationSeries", "spec": spec})


def test_secure_round_waits_for_its_threshold_until_a_site_sends_keys(world):
    members = keyed(5)
    names = [member["name"] for member in members]
    session = after_outage(world, spec=secure_series(members[:4]), names=names[:2])
    assert "2 of the 3" in shortage(session)
    session.update(secure_series(members))
    session.observe()
    assert "2 of the 3" in shortage(session)  # the round keeps its roster
    world.bucket.put(message_key("1/updates/", Phase.KEYS, names[0]), b"{}")
    assert poll(world, session) == (names[1],)
    assert shortage(session) is None


@pytest.mark.parametrize("body", [b"", b"[]", b'{"members": {"north": {"invited": null}}}'])
def test_damaged_marks_are_replaced(world, body):
    world.bucket.put(MARKS, body)
    after_outage(world)
    assert tuple(json.loads(world.bucket.get(MARKS))["members"]) == BOTH


class RoundStarted(Exception):
    pass


@pytest.mark.parametrize("remedy", ["invite", "deliver"])
def test_run_waits_without_spending_a_round(world, remedy):
    spec = series(onRoundFailure="Skip")
    after_outage(world, spec=spec)
    session = world.session(spec)
    messages = []
    deadlines = []

    async def sleep(_seconds):
        assert len(deadlines) < 30
        pointer = session.pointer.stored
        assert (pointer.state, pointer.round) == (COLLECTING, 1)
        deadlines.append(pointer.deadline)
        world.clock.now += HOUR / 10 if len(deadlines) <= 15 else 1
        if len(deadlines) == 15 and remedy == "invite":
            world.invite("north", spec)
        elif len(deadlines) == 15:
            world.bucket.put(update_key(1, "north"), b"update")

    async def run_round(round_spec, _unusable, _on_step):
        raise RoundStarted(round_spec.name)

    run = SeriesRun(session, run_round, messages.append, sleep=sleep)
    with pytest.raises(RoundStarted, match=f"{spec.name}-1"):
        asyncio.run(run.run())
    assert len(deadlines) >= 15
    assert set(deadlines) == {None}
    assert session.pointer.stored.deadline is not None
    assert session.expired_members == ("south",)
    [waiting] = [message for message in messages if message.startswith("round 1 waits")]
    assert "north, south" in waiting
    assert "gradsharding invite" in waiting
    assert any(WarningCode.INVITATION_EXPIRED in message for message in messages)


@pytest.mark.parametrize(
    ("token", "left", "is_certain", "warns"),
    [
        (None, None, True, False),
        ("token", None, False, True),
        ("token", DAY - 1, True, True),
        ("token", DAY, True, False),
    ],
)
def test_credentials_that_may_end_within_a_day_cause_a_warning(
    world, token, left, is_certain, warns
):
    end = left and datetime.fromtimestamp(world.clock.now + left, UTC)
    world.store.credentials = Credentials("key", "secret", token, end)
    assert warnings(restarted(world)) == {}  # nobody is invited
    north = world.invite("north")
    assert (WarningCode.SHORT_LIVED_CREDENTIALS in warnings(restarted(world))) == warns
    assert world.read(north).is_certain is is_certain


NEW_SECRET = Credentials("memory", "another secret")


def rotate(world):
    world.clock.now += 1
    world.store.replace_keys(NEW_SECRET)


@pytest.mark.parametrize("is_running", [True, False])
def test_new_secret_key_names_the_members_until_they_are_invited_again(world, is_running):
    session = after_outage(world, 1)
    rotate(world)
    if not is_running:
        session = restarted(world)
    assert poll(world, session) == BOTH
    assert "gradsharding invite" in warnings(session)[WarningCode.INVITATION_EXPIRED]
    renewed = parse_access(json.dumps(access_document(world.bucket)).encode(), "test")
    assert all(map(world.store.claims, renewed.all_urls()))
    assert restarted(world).expired_members == BOTH
    assert POINTER in world.reads(world.invite("north"))
    assert poll(world, session) == ("south",)


@pytest.mark.parametrize(("seconds", "expired"), [(30, BOTH), (90, ("south",))])
def test_upload_after_a_rotation_shows_access_unless_it_may_have_begun_before(
    world, seconds, expired
):
    session = after_outage(world, 1)
    rotate(world)
    poll(world, session)
    world.clock.now += seconds
    world.bucket.put(update_key(1, "north"), b"update")
    assert poll(world, restarted(world)) == expired
    assert restarted(world).locked_out_of(1) == ("south",)


def test_rotation_expires_nobody_while_the_old_key_works(world):
    session = after_outage(world, 1)
    world.store.credentials = Credentials("second", "secret")
    assert poll(world, session) == ()


@pytest.mark.parametrize("has_quorum", [False, True])
def test_open_round_waits_without_a_deadline_if_a_rotation_costs_its_quorum(world, has_quorum):
    session = after_outage(world, 1)
    running = world.step(session).command.round
    if has_quorum:
        world.bucket.put(update_key(1, "north"), b"update")
    rotate(world)
    command = world.step(session, running).command
    if has_quorum:
        assert command is None
        return
    assert command == DeleteRound(running)
    assert world.step(session).position.reason == "MembersExpired"
    assert session.pointer.stored.deadline is None
    world.invite("north")
    poll(world, session)
    assert world.step(session).command.round.number == 1


@pytest.mark.parametrize("is_training", [False, True])
def test_secure_round_waits_for_sites_that_a_rotation_locks_out_of_training(world, is_training):
    members = keyed(4)
    names = [member["name"] for member in members]
    session = after_outage(world, 1, secure_series(members), names)
    for name in names:
        world.bucket.put(message_key("1/updates/", Phase.KEYS, name), b"{}")
    if is_training:
        world.bucket.put(published_key("1/updates/", Phase.SHARES), b"{}")
    rotate(world)
    assert len(poll(world, session)) == 4
    assert (shortage(session) is not None) == is_training
