"""When the phases of a secure round close, and how the round fails."""

import json

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import OUTPUT, PREFIX, Clock, document, keys_under, upload
from support.secure_kit import CONTEXT, identity_of, make_roster
from support.secure_rounds import (
    BASE,
    DEADLINE,
    WINDOW,
    Coordinator,
    Mortal,
    Sites,
    secure_spec,
)

from gradsharding._coordinator.rounds.checks.masked import NOT_MASKED
from gradsharding._coordinator.rounds.reading.header_worker import IN_PLACE_BYTES
from gradsharding._coordinator.rounds.secure import progress
from gradsharding._coordinator.rounds.secure.exchange import NOT_A_SURVIVOR, OTHER_CONTEXT
from gradsharding._coordinator.rounds.state.step import Calls, Intent
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.shapes import DocumentError
from gradsharding._shared.secure.phases import MESSAGE_LIMIT, Phase, message_key, published_key
from gradsharding._shared.secure.shamir import SHARE_BYTES
from gradsharding._shared.secure.transcript import Transcript
from gradsharding.api.members import Member
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.rejection_code import OVERWRITTEN

ROSTER = make_roster("abcd", weights={"a": 3, "c": 2})
SPEC = secure_spec(ROSTER)
SHORT_PHASES = [Phase.SHARES, Phase.CONFIRM, Phase.REVEAL]


def opened(bucket, phase, dropouts=None, seen=None, **options):
    """Return the sites and a coordinator that has just opened a phase."""
    sites = Sites(bucket, ROSTER, dropouts=dropouts)
    coordinator = Coordinator(seen or bucket, SPEC, **options)
    assert coordinator.run(sites, until=phase).finished is None
    return sites, coordinator


def result(step):
    return Manifest(step.finished.document)


def test_a_round_with_every_site_online_never_waits_for_a_deadline(bucket):
    sites, coordinator = opened(bucket, Phase.KEYS)
    step = coordinator.run(sites)
    sites.assert_mean_of("abcd")
    assert coordinator.clock.now == Clock().now
    assert result(step).secure == (ROSTER.fingerprint, 3, 8.0, 1, ROSTER.to_document(), {})
    assert "ignored" not in step.finished.document
    stored = bucket.get(OUTPUT + ".manifest.json").decode()
    streams = coordinator.platform.tasks[0].unmasking.streams
    assert len(streams) == 4
    assert not any(stream.key in stored for stream in streams)


@pytest.mark.parametrize(
    ("phase", "seconds"),
    list(zip(Phase, [DEADLINE / 2, WINDOW, DEADLINE, WINDOW, WINDOW], strict=True)),
)
def test_a_phase_waits_for_a_dropout_until_its_deadline(bucket, phase, seconds):
    sites, coordinator = opened(bucket, phase, {"b": phase})
    sites.act()
    coordinator.clock.now += seconds - 1
    step = coordinator.poll()
    assert (step.awaited, step.until) == (("b",), Clock().now + seconds)
    assert phase in step.message
    assert step.delay <= 1
    assert progress(bucket, PREFIX, ROSTER) == (phase, ("b",))
    assert result(coordinator.run(sites)).secure.absent == {phase: ["b"]}
    sites.assert_mean_of("abcd" if phase in SHORT_PHASES[1:] else "acd")
    assert progress(bucket, PREFIX, ROSTER) == (None, ())


@pytest.mark.parametrize("phase", Phase)
def test_below_the_threshold_the_round_fails_and_names_the_absent(bucket, phase):
    sites, coordinator = opened(bucket, phase, {"b": phase, "d": phase})
    step = coordinator.run(sites)
    assert step.finished.reason is Reason.QUORUM_NOT_MET
    assert phase in step.finished.message
    assert "b, d" in step.finished.message
    assert result(step).secure.absent == {phase: ["b", "d"]}
    assert bucket.stat(published_key(PREFIX, phase)) is None
    assert coordinator.clock.now - Clock().now == (WINDOW if phase in SHORT_PHASES else DEADLINE)


def test_keys_does_not_close_with_fewer_members_than_min_count(bucket):
    sites = Sites(bucket, ROSTER, dropouts={"b": Phase.KEYS})
    step = Coordinator(bucket, secure_spec(ROSTER, updates_minCount=4)).run(sites)
    assert result(step).secure.absent == {"Keys": ["b"]}
    assert step.finished.reason is Reason.QUORUM_NOT_MET


def test_update_has_a_full_window_when_shares_closes_after_the_deadline(bucket):
    sites, coordinator = opened(bucket, Phase.SHARES)
    coordinator.clock.now += DEADLINE
    sites.act()
    assert coordinator.poll().until == coordinator.clock.now + WINDOW


def test_polling_starts_quick_and_backs_off_to_the_ordinary_cadence(bucket):
    _, coordinator = opened(bucket, Phase.UPDATE)
    delays = []
    for seconds in (0, 4, 56):
        coordinator.clock.now += seconds
        delays.append(min(coordinator.poll().delay, coordinator.round.collection.peek_delay))
    assert delays == [0.1, 0.4, 2.0]


def test_a_peek_makes_one_request_and_wakes_the_round_for_the_last_message(bucket):
    seen = Mortal(bucket)
    sites, coordinator = opened(bucket, Phase.SHARES, seen=seen)
    sites.act("abc")
    seen.requests.clear()
    assert not coordinator.round.collection.peek()
    sites.act("d")
    assert coordinator.round.collection.peek()
    assert len(seen.requests) == 2


@pytest.mark.parametrize(
    "body", [b"", b"[", b'{"signed":"AAAA"}', b" " * (MESSAGE_LIMIT + 1)], ids=len
)
def test_an_invalid_message_is_an_absence_until_it_is_replaced(bucket, body):
    seen, key = Mortal(bucket), message_key(PREFIX, Phase.SHARES, "b")
    sites, coordinator = opened(bucket, Phase.SHARES, seen=seen)
    sites.act("acd")
    bucket.put(key, body)
    seen.requests.clear()
    for _ in range(3):
        step = coordinator.poll()
    assert step.awaited == ("b",)
    assert key in step.rejection
    assert step.message.endswith(step.rejection)
    reads = [where for name, where in seen.requests if name == "read"]
    assert len(reads) == len(set(reads))
    assert (key in reads) == (0 < len(body) <= MESSAGE_LIMIT)
    assert seen.requests.count(("list", PREFIX)) == 3
    coordinator.run(sites)
    sites.assert_mean_of("abcd")


@pytest.mark.parametrize("kind", ["plain", "copied"])
def test_an_invalid_update_is_a_dropout(bucket, kind):
    sites, coordinator = opened(bucket, Phase.UPDATE, {"b": Phase.UPDATE})
    sites.act()
    if kind == "plain":
        upload(bucket, "b.safetensors", sites.deltas["b"])
    else:
        bucket.put(PREFIX + "b.safetensors", bucket.get(PREFIX + "a.safetensors"))
    cause = NOT_MASKED if kind == "plain" else "invalid signature"
    assert cause in coordinator.poll().rejection
    assert cause in result(coordinator.run(sites)).reasons("rejected")[PREFIX + "b.safetensors"]
    sites.assert_mean_of("acd")


def test_a_site_that_masked_for_another_model_is_a_dropout_at_once(bucket):
    sites = Sites(bucket, ROSTER, context=dict.fromkeys("bcd", CONTEXT) | {"a": "11" * 32})
    coordinator = Coordinator(bucket, SPEC)
    manifest = result(coordinator.run(sites))
    assert manifest.reasons("rejected") == {PREFIX + "a.safetensors": OTHER_CONTEXT}
    assert coordinator.clock.now == Clock().now
    sites.assert_mean_of("bcd")


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_late_upload_is_ignored_also_by_a_rerun(bucket, is_committed):
    sites, coordinator = opened(bucket, Phase.CONFIRM, {"b": Phase.UPDATE})
    if is_committed:
        coordinator.run(sites)
    sites.dropouts.clear()
    assert sites.act("b")
    step = Coordinator(bucket, SPEC, rerun=True).run(sites)
    assert step.finished.succeeded
    late = {} if is_committed else {PREFIX + "b.safetensors": NOT_A_SURVIVOR}
    assert result(step).reasons("rejected") == late
    sites.assert_mean_of("acd")


@pytest.mark.parametrize("is_planned", [False, True])
@pytest.mark.parametrize("why", [OVERWRITTEN, "was removed"])
def test_a_lost_update_of_a_survivor_fails_the_round(store, bucket, why, is_planned):
    sites, coordinator = opened(bucket, Phase.CONFIRM)
    key = PREFIX + "b.safetensors"

    def lose(_op="", written="plan.json"):
        if written.endswith("plan.json"):
            bucket.put(key, b"other") if why == OVERWRITTEN else bucket.delete([key])

    if is_planned:
        store.after = lose
    else:
        lose()
    step = coordinator.run(sites)
    assert step.finished.reason is Reason.INVALID_UPDATE
    assert f"{key} {why}" in step.finished.message
    assert result(step).secure.round == 1
    assert bucket.stat(OUTPUT) is None
    assert (bucket.stat(published_key(PREFIX, Phase.CONFIRM)) is not None) == is_planned


@pytest.mark.parametrize("phase", Phase)
def test_a_removed_member_is_not_awaited_and_counts_only_if_it_has_survived(bucket, phase):
    members = [*SPEC.members, Member("newcomer")]
    sites, coordinator = opened(bucket, phase, members=lambda: tuple(members))
    members.remove(Member("b"))
    is_survivor = phase in SHORT_PHASES[1:]
    if is_survivor:
        sites.dropouts["b"] = phase
    coordinator.run(sites)
    assert coordinator.clock.now == Clock().now
    sites.assert_mean_of("abcd" if is_survivor else "acd")


def test_a_member_that_is_removed_during_the_last_listing_does_not_survive(store, bucket):
    members = list(SPEC.members)
    sites, coordinator = opened(bucket, Phase.UPDATE, members=lambda: tuple(members))
    sites.act()
    store.after = lambda *request: request == ("list", PREFIX) and members[3:] and members.pop()
    coordinator.run(sites)
    sites.assert_mean_of("abc")


@pytest.mark.parametrize(
    "spec", [secure_spec(ROSTER, 2), secure_spec(make_roster("abcd"))], ids=["round", "roster"]
)
def test_published_objects_of_another_round_or_roster_fail_the_round(bucket, spec):
    opened(bucket, Phase.SHARES)
    finished = Coordinator(bucket, spec, uid="uid-2").poll().finished
    assert finished.reason is Reason.PROTOCOL_FAILED
    assert published_key(PREFIX, Phase.KEYS) in finished.message


def test_a_wrong_share_fails_the_round_instead_of_corrupting_the_sum(bucket):
    sites, coordinator = opened(bucket, Phase.REVEAL, {"a": Phase.REVEAL})
    transcript = Transcript(ROSTER, 1)
    for phase in list(Phase)[:-1]:
        transcript.add(bucket.get(published_key(PREFIX, phase)))
    forged = transcript.sign(identity_of("a"), "a", bytes(4 * SHARE_BYTES))
    bucket.put(message_key(PREFIX, Phase.REVEAL, "a"), forged)
    assert coordinator.run(sites).finished.reason is Reason.PROTOCOL_FAILED
    assert bucket.stat(OUTPUT) is None


def test_a_suspended_round_publishes_nothing_and_resumes_with_a_full_window(bucket):
    sites, coordinator = opened(bucket, Phase.CONFIRM)
    coordinator.poll(Intent.SUSPEND)
    coordinator.clock.now += 10 * DEADLINE
    assert coordinator.poll().until == coordinator.clock.now + WINDOW
    sites.act()
    coordinator.poll(Intent.SUSPEND)
    assert bucket.stat(published_key(PREFIX, Phase.CONFIRM)) is None
    coordinator.run(sites)
    sites.assert_mean_of("abcd")


@pytest.mark.parametrize("phase", Phase)
@pytest.mark.parametrize("error", [StoreUnreachable, StoreRefused])
def test_an_outage_does_not_count_against_a_phase(store, bucket, phase, error):
    _, coordinator = opened(bucket, phase)
    until = coordinator.poll().until

    def refuse(*_):
        raise error("injected")

    working, store.before = store.before, refuse
    with pytest.raises(error):
        coordinator.poll()
    coordinator.clock.now += 1000
    store.before = working
    assert coordinator.poll().until == until + 1000


@pytest.mark.parametrize("phase", Phase)
def test_the_loser_of_a_race_adopts_the_published_object(store, bucket, phase):
    """The first coordinator closes without b. The second has seen b's message, and wins."""
    sites, first = opened(bucket, phase, {"b": phase})
    sites.act()
    first.clock.now = first.poll().until
    second, quiet = Coordinator(bucket, SPEC), store.before

    def overtake(op, key):
        if (op, key) == ("put_new", published_key(PREFIX, phase)):
            store.before = quiet
            sites.dropouts.clear()
            sites.act("b")
            for _ in range(2):  # publish, then go on
                second.round.reconcile(Calls())

    store.before = overtake
    assert result(first.run(sites)).secure.absent == {}
    assert second.poll().finished.succeeded
    sites.assert_mean_of("abcd")


def test_a_deleted_round_is_resumed_from_its_published_objects(bucket):
    sites, coordinator = opened(bucket, Phase.CONFIRM)
    assert coordinator.poll(Intent.DELETE).finished.reason is Reason.DELETED
    assert keys_under(bucket, OUTPUT) == []
    Coordinator(bucket, SPEC, uid="uid-2").run(sites)
    sites.assert_mean_of("abcd")


def test_a_round_that_lacked_its_base_may_start_again(bucket):
    sites = Sites(bucket, ROSTER)
    base = bucket.get(BASE)
    bucket.delete([BASE])
    assert Coordinator(bucket, SPEC).poll().finished.reason is Reason.BASE_UNUSABLE
    bucket.put(BASE, base)
    again = Coordinator(bucket, SPEC, rerun=True)
    again.round.prepare_rerun()
    assert again.run(sites).finished.succeeded


def test_a_failed_round_stays_failed_after_a_rerun_or_its_deletion(bucket):
    sites, coordinator = opened(bucket, Phase.UPDATE, dict.fromkeys("bd", Phase.UPDATE))
    failure = coordinator.run(sites).finished
    sites.dropouts.clear()
    assert sites.act()
    again = Coordinator(bucket, SPEC, rerun=True)
    again.round.prepare_rerun()
    assert again.poll().finished == failure
    again.poll(Intent.DELETE)
    assert keys_under(bucket, OUTPUT) == []
    assert Coordinator(bucket, SPEC, uid="uid-2").poll().finished.reason is Reason.PROTOCOL_FAILED
    assert bucket.stat(published_key(PREFIX, Phase.UPDATE)) is None


def test_a_manifest_with_a_damaged_record_names_the_field(bucket):
    sites, coordinator = opened(bucket, Phase.KEYS)
    coordinator.run(sites)
    damaged = document(bucket)
    damaged["secure"]["absent"] = {"Keys": "b"}
    with pytest.raises(DocumentError) as caught:
        Manifest.from_json(json.dumps(damaged).encode())
    assert caught.value.path == ("secure", "absent", "Keys")


def test_model_with_a_long_header_is_aggregated(bucket):
    sites = Sites(bucket, ROSTER)
    names = [f"layers.{number}.weight" for number in range(1200)]
    sites.base = dict.fromkeys(names, np.ones(2, "f4"))
    for seed, site in enumerate(ROSTER.names):
        sites.deltas[site] = dict.fromkeys(names, np.full(2, seed / 8, "f4"))
    bucket.put(BASE, safetensors.numpy.save(sites.base))
    assert Coordinator(bucket, SPEC).run(sites).finished.succeeded
    assert int.from_bytes(bucket.get(f"{PREFIX}a.safetensors")[:8], "little") > IN_PLACE_BYTES
    sites.assert_mean_of(ROSTER.names)
