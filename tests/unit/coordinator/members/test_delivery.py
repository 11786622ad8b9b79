"""The operator invites the members that have a Secret, whoever else is at work."""

from dataclasses import replace
from itertools import count

import pytest
from support.access_world import HOUR, POINTER, World, series
from support.memory_store import MemoryStore

from gradsharding._coordinator.members.delivery import sign_delivery
from gradsharding._coordinator.members.documents import Documents, Entry, Record
from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._shared.documents.invitation import AccessDocument, Revocation
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.api.members import Member
from gradsharding.errors import StoreRefused


class Crash(BaseException):
    pass


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def spec(names=("north",), **changes):
    members = tuple(Member(name, secret_name=name) for name in names)
    return replace(series(**changes), members=(*members, Member("by-hand")))


def operator(world, **changes):
    buckets = (world.bucket,) * 3
    return AccessKeeper(spec(**changes), buckets, tuple, world.clock, fills_secrets=True)


def delivered(keeper):
    keeper.renew(None)
    return keeper.deliveries["north"].invitation


def valid_keys(world):
    found = Documents(world.bucket, POINTER).invitations()
    return [entry.key for entries in found.values() for entry in entries]


def interrupt(world, position, action):
    """Run ``action`` before one request, and return a list that receives its result."""
    results = []
    requests = count()

    def before(_operation, _key):
        world.clock.now += 0.01
        if next(requests) == position:
            results.append(action())

    world.store.before = before
    return results


def test_only_a_member_with_a_secret_is_invited_and_only_once(world):
    first = delivered(operator(world))
    world.clock.now += HOUR
    assert delivered(operator(world)).token == first.token
    assert valid_keys(world) == [world.key(first.url)]
    assert world.read(first).lifetime == 168 * HOUR


def test_earlier_invitation_keeps_its_document_and_lifetime(world):
    by_hand = world.invite("north", lifetime=60)
    invitation = delivered(operator(world))
    assert (invitation.token, invitation.expires) == (by_hand.token, by_hand.expires)


@pytest.mark.parametrize("position", range(4))
def test_crash_leaves_one_document(world, position):
    def crash():
        raise Crash

    interrupt(world, position, crash)
    with pytest.raises(Crash):
        delivered(operator(world))
    invitation = delivered(operator(world))
    assert valid_keys(world) == [world.key(invitation.url)]


@pytest.mark.parametrize("skew", [-5, 5])
@pytest.mark.parametrize("position", range(4))
def test_second_operator_keeps_what_the_first_has_delivered(world, position, skew):
    buckets = (world.bucket,) * 3
    rival = AccessKeeper(spec(), buckets, tuple, lambda: world.clock() + skew, fills_secrets=True)
    first = interrupt(world, position, lambda: delivered(rival))
    invitation = delivered(operator(world))
    assert invitation.token == first[0].token
    assert valid_keys(world) == [world.key(invitation.url)]


@pytest.mark.parametrize("position", range(6))
def test_file_of_a_concurrent_replacement_wins(world, position):
    keeper = operator(world)
    leaked = delivered(keeper)
    passes = interrupt(world, position, lambda: delivered(keeper))
    file = world.invite("north", replaces=True)
    assert passes
    assert delivered(keeper).token == file.token
    assert valid_keys(world) == [world.key(file.url)]
    assert world.read(leaked) == Revocation("north", "replaced")


def test_member_that_is_added_again_gets_another_document(world):
    keeper = operator(world)
    old = delivered(keeper)
    keeper.update(spec(names=()))
    keeper.renew(None)
    assert keeper.deliveries == {}
    keeper.update(spec())
    assert isinstance(world.read(delivered(keeper)), AccessDocument)
    assert world.read(old) == Revocation("north", "removed")


@pytest.mark.parametrize("refused", ["get", "put_new"])
def test_refused_document_is_not_replaced_and_holds_up_nobody(world, refused):
    def refuse(operation, key):
        if operation == refused and "/south/" in key:
            raise StoreRefused("denied", "AccessDenied")

    if refused == "get":
        world.invite("south")
    before = list(world.bucket.list(f"{POINTER}.access/south/"))
    world.store.before = refuse
    keeper = operator(world, names=("north", "south"))
    keeper.renew(None)
    assert (list(keeper.deliveries), list(keeper.failures)) == (["north"], ["south"])
    assert list(world.bucket.list(f"{POINTER}.access/south/")) == before


def test_invite_through_a_port_forward_misleads_no_pod(world):
    public = "https://store.test"
    keeper = operator(world, store={"publicEndpoint": public})
    delivered(keeper)
    assert world.invite("north").url.startswith("http://127.0.0.1")
    invitation = delivered(keeper)
    assert invitation.url.startswith(public)
    assert world.read(invitation).invitation.url.startswith(public)

    requests = world.record()
    keeper.renew(None)
    assert [operation for operation, _ in requests] == ["list"]


def test_delivery_covers_the_other_buckets_of_a_virtual_host():
    keys = static("access", "secret")
    home = S3Bucket.connect(
        "https://store.test", "federation", "us-east-1", keys, addressing_style="VirtualHost"
    )
    entry = Entry("north", Documents(home, POINTER).new_key("north"), None, HOUR, Record(0))
    assert sign_delivery(spec(), home, entry, 0).invitation.origin == "https://*.store.test"
