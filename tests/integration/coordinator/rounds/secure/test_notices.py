"""The coordinator stops waiting for a site that has sent a notice."""

from dataclasses import replace

import pytest
from support.round_kit import PREFIX, Clock
from support.secure_kit import identity_of, make_roster
from support.secure_rounds import DEADLINE, WINDOW, Coordinator, Mortal, Sites, secure_spec

from gradsharding._coordinator.rounds.secure import progress
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.secure.phases import MESSAGE_LIMIT, Phase, message_key, notice_key
from gradsharding._shared.secure.transcript import Transcript
from gradsharding.errors.reason import Reason

ROSTER = make_roster("abcd", weights={"a": 3, "c": 2})
SPEC = secure_spec(ROSTER)
AFTER_UPDATE = [Phase.CONFIRM, Phase.REVEAL]


def notice(name, roster=ROSTER, number=1, signer=None):
    return Transcript(roster, number).sign_notice(identity_of(signer or name), name)


def leave(bucket, name):
    bucket.put(notice_key(PREFIX, name), notice(name))


def opened(bucket, phase, dropouts, seen=None):
    """Return the sites, and a coordinator that has just opened a phase."""
    sites = Sites(bucket, ROSTER, dropouts=dropouts)
    coordinator = Coordinator(seen or bucket, SPEC)
    assert coordinator.run(sites, until=phase).finished is None
    return sites, coordinator


@pytest.mark.parametrize("phase", Phase)
def test_no_phase_waits_for_a_site_that_has_left(bucket, phase):
    sites, coordinator = opened(bucket, phase, {"b": phase})
    leave(bucket, "b")
    step = coordinator.poll()
    assert step.awaited == ("a", "c", "d")
    assert "dropped out: b" in step.message
    assert progress(bucket, PREFIX, ROSTER) == (phase, ("a", "c", "d"))
    document = coordinator.run(sites).finished.document
    assert coordinator.clock.now == Clock().now
    assert Manifest(document).secure.absent == {phase: ["b"]}
    assert "ignored" not in document
    sites.assert_mean_of("abcd" if phase in AFTER_UPDATE else "acd")


def test_a_stored_update_takes_precedence_also_for_another_process(bucket):
    sites, _ = opened(bucket, Phase.UPDATE, {"b": Phase.CONFIRM})
    sites.act("b")
    leave(bucket, "b")
    restarted = Coordinator(bucket, SPEC)
    document = restarted.run(sites).finished.document
    assert restarted.clock.now == Clock().now
    assert Manifest(document).secure.absent == {Phase.CONFIRM: ["b"]}
    sites.assert_mean_of("abcd")


def test_a_site_whose_update_is_rejected_can_leave(bucket):
    sites, coordinator = opened(bucket, Phase.UPDATE, {"b": Phase.UPDATE})
    bucket.put(message_key(PREFIX, Phase.UPDATE, "b"), b"damaged")
    leave(bucket, "b")
    coordinator.run(sites)
    assert coordinator.clock.now == Clock().now
    sites.assert_mean_of("acd")


@pytest.mark.parametrize("phase", Phase)
def test_with_too_few_sites_the_round_waits_for_its_deadline(bucket, phase):
    sites, coordinator = opened(bucket, phase, {"b": phase, "d": phase})
    leave(bucket, "b")
    leave(bucket, "d")
    sites.act()
    seconds = WINDOW if phase in AFTER_UPDATE else DEADLINE
    coordinator.clock.now += seconds - 1
    step = coordinator.poll()
    assert (step.finished, step.awaited, step.until) == (None, (), Clock().now + seconds)
    assert coordinator.run(sites).finished.reason is Reason.QUORUM_NOT_MET


INVALID = {
    "empty": b"",
    "not JSON": b"[",
    "too short": b'{"signed":"AAAA"}',
    "too large": b" " * (MESSAGE_LIMIT + 1),
    "other key": notice("b", signer="a"),
    "other member": notice("a", signer="b"),
    "other round": notice("b", number=2),
    "other roster": notice("b", replace(ROSTER, threshold=4)),
    "a message": Transcript(ROSTER, 1).sign(identity_of("b"), "b", b""),
}


@pytest.mark.parametrize("kind", INVALID)
def test_an_invalid_notice_is_ignored_until_it_is_replaced(bucket, kind):
    seen = Mortal(bucket)
    key = notice_key(PREFIX, "b")
    sites, coordinator = opened(bucket, Phase.KEYS, {"b": Phase.KEYS}, seen)
    sites.act()
    bucket.put(key, INVALID[kind])
    for _ in range(2):
        assert coordinator.poll().awaited == ("b",)
    assert seen.requests.count(("read", key)) <= 1
    assert not coordinator.round.collection.peek()
    leave(bucket, "b")
    assert coordinator.round.collection.peek()
    assert "(Shares)" in coordinator.poll().message
