"""Rounds of a series with ``onSilentMembers: Wait``."""

from dataclasses import replace
from functools import partial
from math import inf

import pytest
from support.access_world import series
from support.round_kit import PREFIX, Clock, make_round, run, spec, tensors, upload
from support.secure_kit import make_roster
from support.secure_rounds import DEADLINE, Coordinator, Sites, secure_spec

from gradsharding._coordinator.rounds.checks.silence import Silence, find_silence, renewal_limit
from gradsharding._coordinator.rounds.reading.collected import Attendance, Collected, Rejection
from gradsharding._coordinator.rounds.reading.eligibility import Lateness
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._shared.documents.sit_out import notice_for
from gradsharding._shared.secure.phases import Phase, message_key
from gradsharding._shared.secure.roster import default_threshold
from gradsharding.api.spec import SKIPPED_BEFORE, parse_round
from gradsharding.errors.reason import Reason

SECONDS = 60
MEMBERS = [{"name": name} for name in "abc"]
WAITING = {"keeps_deadline": True, "awaits_silent": lambda: True}


@pytest.fixture
def clock():
    return Clock()


def respond(bucket, **responses):
    for name, response in responses.items():
        if response == "update":
            upload(bucket, f"{name}.safetensors", tensors(1))
        elif response == "piece":
            upload(bucket, f"{name}/model-00001-of-00002.safetensors", tensors(1))
        else:
            body = notice_for(name) if response == "notice" else b"damaged"
            bucket.put(f"{PREFIX}{name}.safetensors", body)


def miss_deadline(round_, clock):
    clock.now = round_.reconcile(Calls()).deadline
    return round_.reconcile(Calls())


def test_round_keeps_its_update_through_deadlines_and_a_restart(bucket, clock, platform):
    respond(bucket, a="update")
    round_ = make_round(bucket, clock=clock, spec=spec(members=MEMBERS), **WAITING)
    assert round_.reconcile(Calls()).blocker is None
    for _ in range(3):
        step = miss_deadline(round_, clock)
        assert (step.blocker[0], step.awaited) == (Reason.MEMBERS_SILENT, ("b", "c"))
        assert step.deadline == clock.now + SECONDS

    clock.now += 10
    round_ = make_round(bucket, clock=clock, spec=spec(members=MEMBERS), **WAITING)
    assert round_.reconcile(Calls()).blocker == step.blocker
    respond(bucket, b="update")
    assert round_.reconcile(Calls()).blocker is None
    clock.now = step.deadline
    assert len(run(round_, platform).document["participants"]) == 2


@pytest.mark.parametrize(
    ("fields", "responses", "named"),
    [
        ({"members": MEMBERS}, {"a": "notice"}, "silent: b, c."),
        ({"members": MEMBERS}, {"a": "update", "b": "damaged"}, "silent: c."),
        ({"members": MEMBERS}, {"a": "piece", "b": "piece", "x": "update"}, "silent: a, b, c."),
        ({"updates_maxCount": 3}, {"a": "update", "b": "notice"}, "too few sites"),
        ({}, {"a": "update"}, "too few sites"),
    ],
)
def test_round_waits_if_silent_sites_could_complete_it(bucket, clock, fields, responses, named):
    respond(bucket, **responses)
    round_ = make_round(bucket, clock=clock, spec=spec(**fields), **WAITING)
    assert named in miss_deadline(round_, clock).blocker[1]


@pytest.mark.parametrize(
    ("fields", "responses"),
    [
        ({"members": MEMBERS}, {"a": "notice", "b": "damaged"}),
        ({"members": MEMBERS[:1]}, {}),
        ({"updates_maxCount": 2}, {"a": "notice"}),
        ({}, {"a": "update", "b": "damaged"}),
    ],
)
def test_round_fails_if_they_could_not(bucket, clock, fields, responses):
    respond(bucket, **responses)
    round_ = make_round(bucket, clock=clock, spec=spec(**fields), **WAITING)
    miss_deadline(round_, clock)
    assert round_.reconcile(Calls()).finished.reason == Reason.QUORUM_NOT_MET


def test_rejected_late_update_is_no_response_to_this_round():
    late = Rejection("earlier/a.safetensors", "etag", "damaged")
    attendance = Attendance(("a", "b"), awaited=("a", "b"), absent=("b",))
    collected = Collected(1, None, (), (late,), attendance=attendance)
    assert find_silence(spec().updates, collected) == Silence(("a", "b"))


def test_active_deadline_ends_the_wait(bucket, clock, platform):
    round_ = make_round(bucket, clock=clock, spec=spec(activeDeadlineSeconds=90), **WAITING)
    assert miss_deadline(round_, clock).blocker[0] is Reason.MEMBERS_SILENT
    clock.now += 31
    assert run(round_, platform).reason == Reason.DEADLINE_EXCEEDED


def test_only_silence_widens_a_sample_again(bucket, clock):
    widened = replace(spec(members=MEMBERS), has_reserve=True, widenings=1)
    round_ = make_round(bucket, clock=clock, spec=widened, **WAITING)
    assert miss_deadline(round_, clock).blocker[0] is Reason.AWAITING_SAMPLE
    respond(bucket, a="notice", b="notice")
    round_.reconcile(Calls())
    assert round_.reconcile(Calls()).finished.reason == Reason.QUORUM_NOT_MET


def test_secure_round_waits_for_keys_and_leaves_time_to_train(bucket, clock):
    roster = make_roster("abc")
    sites = Sites(bucket, roster)
    coordinator = Coordinator(bucket, secure_spec(roster), clock, **WAITING)
    sites.act("a")
    for _ in range(4):
        clock.now = coordinator.poll().until
    step = coordinator.poll()
    assert (step.blocker[0], step.awaited) == (Reason.MEMBERS_SILENT, ("b", "c"))
    clock.now = step.until - 1
    step = coordinator.run(sites, until=Phase.UPDATE)
    assert step.blocker is None
    assert step.until - clock.now > DEADLINE / 2
    assert coordinator.run(sites).finished.succeeded
    sites.assert_mean_of("abc")


def test_secure_round_does_not_wait_for_dropouts(bucket, clock):
    roster = make_roster("abc")
    sites = Sites(bucket, roster, dropouts={"b": Phase.UPDATE})
    step = Coordinator(bucket, secure_spec(roster), clock, **WAITING).run(sites)
    assert step.finished.reason == Reason.QUORUM_NOT_MET


def test_setting_changes_no_digest():
    waiting = replace(series(onSilentMembers="Wait").round(1, None), widenings=2)
    assert waiting.digest() == series().round(1, None).digest()


def count_renewals(new_round, clock):
    """Miss deadlines, each with a new process, until the round fails."""
    for renewals in range(10):
        round_ = new_round()
        if miss_deadline(round_, clock).blocker is None:
            assert round_.reconcile(Calls()).finished.reason == Reason.QUORUM_NOT_MET
            return renewals
    return inf


@pytest.mark.parametrize(
    ("fields", "responses", "renewals"),
    [
        ({"members": MEMBERS}, {"a": "update", "b": "notice"}, 3),
        ({"members": MEMBERS}, {"a": "update", "b": "damaged"}, 3),
        ({"updates_maxCount": 3}, {"a": "update", "b": "notice"}, 3),
        ({"members": MEMBERS}, {"a": "notice"}, inf),
        ({"members": MEMBERS}, {"a": "update", "b": "piece"}, inf),
        ({"members": MEMBERS}, {"a": "update", "stranger": "damaged"}, inf),
    ],
)
def test_wait_is_limited_once_enough_sites_respond(bucket, clock, fields, responses, renewals):
    respond(bucket, **responses)
    new_round = partial(make_round, bucket, clock=clock, spec=spec(**fields), **WAITING)
    assert count_renewals(new_round, clock) == renewals


def test_earlier_outage_does_not_use_up_the_limited_renewals(bucket, clock):
    new_round = partial(make_round, bucket, clock=clock, spec=spec(members=MEMBERS), **WAITING)
    assert count_renewals(new_round, clock) == inf
    respond(bucket, a="update", b="notice")
    assert count_renewals(new_round, clock) == 3


@pytest.mark.parametrize(
    ("annotation", "limit"), [("1", 6), ("2", 12), ("999999", 96), ("-1", 3), ("many", 3)]
)
def test_each_skipped_round_doubles_the_limit(annotation, limit):
    document = spec().to_manifest()
    document["metadata"]["annotations"] = {SKIPPED_BEFORE: annotation}
    annotated = parse_round(document)
    assert renewal_limit(annotated) == limit
    assert annotated.digest() == spec().digest()


def test_rejected_late_update_limits_the_wait_for_its_member():
    late = [Rejection(f"earlier/{name}.safetensors", "etag", "damaged") for name in "ab"]
    attendance = Attendance(("a", "b"), awaited=("a", "b"), absent=())
    prefixes = dict.fromkeys(["earlier/", PREFIX], Lateness())
    collected = Collected(2, None, (), tuple(late), attendance=attendance, lateness=prefixes)
    assert find_silence(spec().updates, collected) == Silence(("a", "b"), is_limited=True)


def test_secure_wait_is_limited_once_enough_sites_respond(bucket, clock):
    roster = make_roster("abcd", threshold=3)
    sites = Sites(bucket, roster)
    coordinator = Coordinator(bucket, secure_spec(roster), clock, **WAITING)
    sites.act("ab")
    bucket.put(message_key(PREFIX, Phase.KEYS, "c"), b"damaged")
    for _ in range(4):
        clock.now = coordinator.poll().until
    assert coordinator.poll().finished.reason == Reason.QUORUM_NOT_MET


@pytest.mark.parametrize(
    ("names", "min_count", "present", "advice"),
    [
        ("abc", 2, "ab", "replace them"),
        ("abcde", 2, "abc", "remove them"),
        ("abcde", 5, "abc", "remove them"),
        ("abcde", 5, "abcd", "lower minCount"),
    ],
)
def test_secure_advice_names_what_sets_the_quorum(bucket, clock, names, min_count, present, advice):
    roster = make_roster(names, threshold=default_threshold(len(names)))
    sites = Sites(bucket, roster)
    limits = secure_spec(roster, updates_minCount=min_count)
    coordinator = Coordinator(bucket, limits, clock, **WAITING)
    sites.act(present)
    clock.now = coordinator.poll().until
    message = coordinator.poll().blocker.message
    assert f"If they have left, {advice}" in message
    assert ("pin the new roster" in message) == (advice != "lower minCount")


def test_step_of_the_clock_does_not_change_the_peeks_of_a_secure_round(bucket, clock):
    roster = make_roster("abc", threshold=3)
    Sites(bucket, roster)
    monotonic = Clock()
    coordinator = Coordinator(bucket, secure_spec(roster), clock, monotonic=monotonic, **WAITING)
    coordinator.poll()
    clock.now += 5
    monotonic.now += 5
    coordinator.round.collection._exchange.peek()
    delay = coordinator.round.collection._exchange.peek_delay
    clock.now -= 3600
    coordinator.round.collection._exchange.peek()
    assert coordinator.round.collection._exchange.peek_delay >= delay
