"""When the operator writes a member's Secret, with real access documents and a fake clock."""

import asyncio
import copy
import math
from dataclasses import replace

import pytest
from support.access_world import HOUR, World, series
from support.invitation_secrets import KEY, TYPE, empty_secret, invitation_in
from support.memory_store import MemoryStore

from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._shared.documents.invitation import Revocation
from gradsharding._shared.store.credentials import Credentials
from gradsharding.api.members import Member
from gradsharding.kube.invitations.mirror import SecretMirror
from gradsharding.kube.invitations.secret import Unusable
from gradsharding.kube.runtime.timing import OperatorTiming


class Secrets:
    """Stands in for SecretsApi."""

    def __init__(self):
        self.objects = {}
        self.requests = []
        self.last_patch = None
        self.before_patch = lambda: None
        self._version = 0

    def put(self, name, **fields):
        self._version += 1
        self.objects[name] = empty_secret(name, **fields)
        self.objects[name]["metadata"]["resourceVersion"] = str(self._version)

    def held(self, name="a"):
        return invitation_in(self.objects[name])

    async def read(self, _namespace, name):
        self.requests.append("get")
        if name not in self.objects:
            raise Unusable("it does not exist")
        return copy.deepcopy(self.objects[name])

    async def patch(self, _namespace, name, patch):
        self.requests.append("patch")
        self.last_patch = patch
        self.before_patch()
        version = self.objects[name]["metadata"]["resourceVersion"]
        if patch["metadata"].get("resourceVersion", version) != version:
            return False
        self.put(name, **patch)
        return True


def spec(**secret_names):
    members = [Member(name, secret_name=secret) for name, secret in secret_names.items()]
    return replace(series(), members=tuple(members))


class Operator:
    def __init__(self, world, secrets, series=None, labels=None):
        self.series = series or spec(north="a")
        buckets = (world.bucket,) * 3
        self.keeper = AccessKeeper(self.series, buckets, tuple, world.clock, fills_secrets=True)
        self.mirror = SecretMirror(
            secrets, "default", self._confirm, OperatorTiming(), world.clock, labels
        )
        self.delay = self.reconcile()

    async def _confirm(self):
        pass

    def reconcile(self):
        self.keeper.update(self.series)
        self.mirror.adopt(self.series)
        return self.poll()

    def poll(self):
        self.keeper.renew(None)
        return self.write()

    def write(self):
        return asyncio.run(self.mirror.write(self.keeper.deliveries))

    @property
    def warning(self):
        [warning] = self.mirror.warnings()
        return warning.message


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


@pytest.fixture
def secrets():
    secrets = Secrets()
    secrets.put("a")
    secrets.put("b")
    return secrets


def test_a_week_takes_four_renewals_and_no_other_request(world, secrets):
    operator = Operator(world, secrets)
    secrets.requests.clear()
    for _ in range(28):
        world.clock.now += 6 * HOUR
        assert operator.poll() == math.inf
        assert secrets.held().expires >= world.clock.now + 126 * HOUR
    assert secrets.requests == ["get", "patch"] * 4


def test_session_of_unknown_length_is_followed_every_five_minutes(world, secrets):
    world.store.credentials = Credentials("temporary", "secret", "token")
    operator = Operator(world, secrets)
    first = secrets.held()
    world.clock.now += 300
    operator.poll()
    assert secrets.held().expires == first.expires + 300


def test_restart_or_recreated_series_changes_nothing(world, secrets):
    Operator(world, secrets)
    world.clock.now += HOUR
    assert Operator(world, secrets).mirror.warnings() == ()
    assert secrets.requests == ["get", "patch", "get"]


@pytest.mark.parametrize("keys", [("other", "secret"), ("memory", "other")])
def test_rotated_keys_sign_the_secret_again(world, secrets, keys):
    operator = Operator(world, secrets)
    first = secrets.held()
    world.clock.now += 1
    world.store.credentials = Credentials(*keys)
    operator.poll()
    assert secrets.held().url != first.url
    assert secrets.held().token == first.token


@pytest.mark.parametrize("replaces", [False, True])
def test_secret_follows_invite(world, secrets, replaces):
    operator = Operator(world, secrets)
    file = world.invite("north", replaces=replaces, lifetime=60)
    operator.poll()
    assert secrets.held() == file


def test_lagging_operator_does_not_restore_a_revoked_invitation(world, secrets):
    lagging = Operator(world, secrets)
    world.clock.now += 60
    file = world.invite("north", replaces=True)
    Operator(world, secrets)
    lagging.mirror.adopt(lagging.series)
    lagging.write()
    assert secrets.held().token == file.token


@pytest.mark.parametrize("data", [{}, {KEY: ""}, {KEY: "e30="}])
def test_reconciliation_refills_an_emptied_secret(world, secrets, data):
    operator = Operator(world, secrets)
    first = secrets.held()
    secrets.objects["a"]["data"] = data
    world.clock.now += 60
    operator.reconcile()
    assert secrets.held().token == first.token


def test_secret_that_the_spec_no_longer_names_is_left_alone(world, secrets):
    operator = Operator(world, secrets)
    first = secrets.held()
    operator.series = spec(north="b")
    operator.reconcile()
    operator.series = spec()
    operator.reconcile()
    assert secrets.held("a") == secrets.held("b") == first
    assert world.read(first) == Revocation("north", "removed")


@pytest.mark.parametrize(
    ("fields", "cause"), [({"type": "Opaque"}, TYPE), ({"immutable": True}, "immutable")]
)
def test_unsuitable_secret_holds_up_no_other(world, secrets, fields, cause):
    secrets.put("a", **fields)
    operator = Operator(world, secrets, spec(north="a", south="b"))
    assert cause in operator.warning
    assert (secrets.held("a"), secrets.held("b").member) == (None, "south")


def test_secret_that_is_swapped_before_the_patch_is_checked_again(world, secrets):
    secrets.before_patch = lambda: secrets.put("a", type="Opaque")
    assert TYPE in Operator(world, secrets).warning
    assert secrets.held() is None


def test_first_member_keeps_a_shared_secret(world, secrets):
    operator = Operator(world, secrets, spec(north="a", south="a"))
    assert secrets.held().member == "north"
    assert "south" in operator.warning


@pytest.mark.parametrize("evidence", ["metadata", "data"])
def test_secret_of_another_series_is_not_written(world, secrets, evidence):
    Operator(world, secrets, replace(spec(north="a"), name="other"))
    secrets.put("a", **{evidence: secrets.objects["a"][evidence]})
    secrets.requests.clear()
    world.reset()
    assert "another series" in Operator(world, secrets).warning
    assert secrets.requests == ["get"]


def test_missing_secret_is_retried_with_a_backoff(world, secrets):
    operator = Operator(world, secrets, spec(north="missing"))
    delays = [operator.delay]
    for _ in range(8):
        operator.write()  # too early
        world.clock.now += delays[-1]
        delays.append(operator.write())
    assert (delays[0], delays[-1]) == (5, 30)
    assert secrets.requests == ["get"] * len(delays)


def test_many_missing_secrets_are_retried_less_often(world, secrets):
    names = {f"m{number}": f"missing-{number}" for number in range(30)}
    operator = Operator(world, secrets, spec(**names))
    for _ in range(8):
        world.clock.now += 90
        delay = operator.write()
    assert delay == 90


def test_edit_keeps_the_warning_until_the_secret_is_read_again(world, secrets):
    operator = Operator(world, secrets, spec(north="missing"))
    secrets.put("missing")
    operator.mirror.adopt(replace(operator.series, rounds=9))
    assert "missing" in operator.warning
    operator.write()
    assert operator.mirror.warnings() == ()


def test_slow_api_server_is_served_in_turns(world, secrets):
    def stall():
        world.clock.now += 10

    secrets.before_patch = stall
    operator = Operator(world, secrets, spec(north="a", south="b"))
    assert (operator.delay, secrets.held("b")) == (0, None)
    assert operator.write() == math.inf
    assert secrets.held("b").member == "south"


def test_series_without_a_pointer_is_told_to_add_one(world, secrets):
    operator = Operator(world, secrets)
    operator.mirror.adopt(replace(operator.series, pointer=None))
    assert "spec.pointer" in operator.warning


def test_write_adds_only_the_labels_that_the_secret_lacks(world, secrets):
    secrets.objects["a"]["metadata"]["labels"] = {"team": "north"}
    Operator(world, secrets, labels={"team": "central", "cost-center": "4711"})
    assert secrets.last_patch["metadata"]["labels"] == {"cost-center": "4711"}
