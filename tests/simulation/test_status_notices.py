"""Status notices say why a round misses a site, and change nothing. The real loops run here."""

import pytest
from simulation.features import members, secure, unattended_spec
from simulation.ledger import round_of
from simulation.world import simulated

from gradsharding._shared.documents.status_notice import (
    OPT_OUT_VARIABLE,
    STATE_OF_SIZE,
    STATUS_SUFFIX,
    SiteState,
    status_key,
)
from gradsharding._site.federation.status_sender import QUIET_SECONDS
from gradsharding.errors.reason import Reason

SLOW = 2 * QUIET_SECONDS

FEATURES = {
    "plain": {},
    "sampled": {"sampling": {"count": 2}},
    "late": {"lateUpdates": {"maxStaleness": 1}},
}

only_run = pytest.mark.parametrize("start_real", ["run"], indirect=True)
"""The simulated operator has no status messages."""


def stored_notices(world):
    return {
        key: STATE_OF_SIZE.get(stored.size)
        for key, stored in world.ledger.objects.items()
        if key.endswith(STATUS_SUFFIX)
    }


def slow_down(world):
    for site in world.sites.values():
        site.training_seconds = SLOW


def forge_notices(world, bodies):
    """Keep changing every member's notice in the open round, whatever its site is doing."""
    turn = 0
    while not world.is_at_rest:
        for name in world.sites if world.pointer else ():
            turn += 1
            world.bucket.put(status_key(world.pointer.prefix, name), bodies[turn % len(bodies)])
        world.scheduler.run(7)


def results(mode, fields, bodies=()):
    spec = unattended_spec(rounds=3, members=members("abc"), **fields)
    with simulated(mode, spec, has_real_loops=True) as world:
        slow_down(world)
        if "sampling" not in fields:
            world.sites["c"].leave()
        if bodies:
            forge_notices(world, bodies)
        assert world.settle() is Reason.FINISHED
        models = {
            number: world.ledger.models[number]["bias"].tolist() for number in world.ledger.counted
        }
        return models, stored_notices(world)


@pytest.mark.parametrize(
    ("mode", "feature"), [("run", "plain"), ("operator", "sampled"), ("operator", "late")]
)
def test_notices_change_no_result(mode, feature, monkeypatch):
    fields = FEATURES[feature]
    honest, notices = results(mode, fields)
    assert set(notices.values()) == {SiteState.STARTED}
    forged, _ = results(mode, fields, [*(state.body for state in SiteState), b"", bytes(56)])

    monkeypatch.setenv(OPT_OUT_VARIABLE, "1")
    without, notices = results(mode, fields)
    assert notices == {}
    assert list(without) == [1, 2, 3]
    assert honest == forged == without


def test_rapid_rounds_send_no_notice(start_real):
    world = start_real(rounds=3, members=members("ab"))
    assert world.settle() is Reason.FINISHED
    assert stored_notices(world) == {}


def test_slow_upload_is_announced(start_real):
    world = start_real(rounds=1, members=members("ab"))
    before = world.store.before

    def delay_update(operation, key):
        if operation == "http PUT" and key == "1/updates/a.safetensors":
            world.scheduler.wait(SLOW)
        before(operation, key)

    world.store.before = delay_update
    assert world.settle() is Reason.FINISHED
    assert stored_notices(world) == {status_key("1/updates/", "a"): SiteState.UPLOADING}


def test_secure_sites_send_no_notice(start_real):
    world = start_real(rounds=1, **secure("abc"), min_count=3)
    slow_down(world)
    assert world.settle() is Reason.FINISHED
    assert stored_notices(world) == {}


def await_message(world, text):
    world.run_until(lambda: world.status and text in world.status.message)
    return world.status.message


@only_run
@pytest.mark.parametrize("feature", ["plain", "late"])
def test_crash_outlasts_the_runner_and_ends_with_a_restart(start_real, feature):
    world = start_real(rounds=3, members=members("ab"), **FEATURES[feature])
    world.sites["b"].crashes[2] = MemoryError("patient 7")
    await_message(world, "last reported: out of memory (b)")
    world.start_runner()
    world.run_until(lambda: world.status and world.status.reason is Reason.MEMBERS_SILENT)
    assert "last reported: out of memory (b)" in world.status.message
    assert "route" not in world.status.message

    world.sites["b"].training_seconds = 200
    world.start_site("b")
    assert "route" in await_message(world, "last reported: started (b)")
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2, 3]
    assert not any(b"patient" in stored.body for stored in world.ledger.objects.values())


@only_run
def test_notice_of_a_discarded_round_does_not_follow_the_series_back(start_real):
    world = start_real(rounds=5, members=members("ab"))
    world.sites["b"].crashes[3] = MemoryError()
    await_message(world, "out of memory (b)")
    world.discard(2)
    world.lost_rounds.excused |= {2, 3}
    world.reach(4)
    assert "last reported" not in await_message(world, "received 1 of 2")
    world.start_site("b")
    assert world.settle() is Reason.FINISHED


def test_retention_keeps_only_the_notices_that_explain_an_absence(start_real):
    world = start_real(rounds=5, members=members("abcd"), retention={"rounds": 2})
    slow_down(world)
    world.sites["c"].crashes[1] = MemoryError()
    world.sites["d"].leave()
    world.bucket.put(status_key("1/updates/", "d"), bytes(1000))
    assert world.settle() is Reason.FINISHED
    kept = {key: state for key, state in stored_notices(world).items() if round_of(key) == 1}
    assert kept == {status_key("1/updates/", "c"): SiteState.OUT_OF_MEMORY}
