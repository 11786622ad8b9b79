"""Rounds with ``spec.members``: whose updates count, when they close, and who is named."""

import asyncio
from dataclasses import replace

import pytest
from support.round_kit import (
    OUTPUT,
    PREFIX,
    SMALL,
    Clock,
    assert_mean,
    document,
    make_round,
    run,
    spec,
    tensors,
    upload,
    upload_checkpoint,
)

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.rounds.reading.collected import Attendance
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.sit_out import notice_for
from gradsharding._tools.plans.preview import preview
from gradsharding._tools.verification.verify import verify
from gradsharding.api.members import Member
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

THREE = "north", "south", "west"


def listed(*names):
    return tuple(map(Member, names))


def spec_of(*names, **changes):
    return spec(members=[{"name": name} for name in names], **changes)


def deliver(bucket, *names):
    updates = [(tensors(sum(name.encode())), 10) for name in names]
    for name, (values, examples) in zip(names, updates, strict=True):
        upload(bucket, f"{name}.safetensors", values, examples)
    return updates


def test_round_closes_when_every_member_has_delivered(bucket, platform):
    updates = deliver(bucket, "north", "south")
    round_ = make_round(bucket, spec=spec_of(*THREE))
    step = round_.reconcile(Calls())
    assert (step.phase, step.awaited) == (RoundPhase.COLLECTING, ("west",))
    assert "2 of 3 updates; waiting for west;" in step.message
    upload_checkpoint(bucket, "west", tensors(5))
    assert run(round_, platform).succeeded
    assert_mean(bucket, [*updates, (tensors(5), 10)])
    assert (document(bucket)["members"], document(bucket)["absent"]) == (list(THREE), [])


def test_manifest_distinguishes_absent_rejected_and_non_members(bucket, platform):
    updates = deliver(bucket, "north", "south")
    deliver(bucket, "stranger")
    bucket.put(PREFIX + "east.safetensors", b"nonsense")
    clock = Clock()
    round_ = make_round(bucket, clock=clock, spec=spec_of(*THREE, "east"))
    step = round_.reconcile(Calls())
    assert step.awaited == ("west", "east")
    assert "east" in step.rejection
    clock.now += 60
    manifest = Manifest(run(round_, platform).document)
    assert (manifest.members, manifest.absent) == ([*THREE, "east"], ["west"])
    assert "'stranger'" in manifest.reasons("rejected")[PREFIX + "stranger.safetensors"]
    assert_mean(bucket, updates)
    verified = verify(bucket, bucket, OUTPUT, lambda _done, _total: None)
    assert (verified.difference, verified.participants) == (None, 2)


def test_non_members_are_neither_read_nor_given_a_vote(bucket, store):
    deliver(bucket, "north")
    for name in ("a", "b", "north.v2"):
        upload(bucket, f"{name}.safetensors", tensors(0, elements=50))
    upload_checkpoint(bucket, "c", tensors(0, elements=50))
    requested = set()
    store.before = lambda _op, key: requested.add(key)
    collected = Collector.of(bucket, spec()).collect(members=listed("north"))
    assert [one.update.key for one in collected.accepted] == [PREFIX + "north.safetensors"]
    assert (collected.found, len(collected.rejected)) == (5, 4)
    assert requested - {PREFIX} == {PREFIX + "north.safetensors"}


def test_member_counts_once(bucket):
    bucket.put(PREFIX + "north.npy", b"nonsense")
    deliver(bucket, "north", "north/a", "north/b")
    collected = Collector.of(bucket, spec()).collect(members=listed("north", "south"))
    assert [one.update.key for one in collected.accepted] == [PREFIX + "north.safetensors"]
    assert len(collected.rejected) == 3
    assert collected.attendance == Attendance(("north", "south"), ("south",), ("south",))


def test_changed_members_apply_to_a_collecting_round(bucket, platform):
    updates = deliver(bucket, "east", "north", "south")
    current = [listed(*THREE)]
    round_ = make_round(bucket, spec=spec_of(*THREE), members=lambda: current[0])
    step = round_.reconcile(Calls())
    assert (step.counts.accepted, step.awaited) == (2, ("west",))
    assert "upload --replace" not in step.rejection
    current[0] = listed("north", "east")
    manifest = Manifest(run(round_, platform).document)
    assert manifest.members == ["north", "east"]
    assert list(manifest.reasons("rejected")) == [PREFIX + "south.safetensors"]
    assert_mean(bucket, updates[:2])


def test_member_removed_during_the_last_listing_does_not_count(bucket, store, platform):
    updates = deliver(bucket, *THREE)
    current = [listed(*THREE)]

    def remove_west(_op, key):
        if key.endswith("west.safetensors"):
            current[0] = listed("north", "south")

    store.before = remove_west
    assert run(make_round(bucket, members=lambda: current[0]), platform).succeeded
    assert_mean(bucket, updates[:2])


def test_changed_members_end_the_listing_backoff(bucket, platform):
    deliver(bucket, "north", "south")
    current = [listed(*THREE)]
    rare = Timing(quickest=3600, shortest=3600, longest=3600, ask_again=0.001)
    round_ = make_round(bucket, members=lambda: current[0], timing=rare)

    def remove_west(_step, _calls):
        current[0] = listed("north", "south")

    # Without the wake-up, the driver would sleep until the deadline in 60 s.
    work = asyncio.wait_for(RoundDriver(round_, platform).run(remove_west), 50)
    assert asyncio.run(work).succeeded


@pytest.mark.parametrize("names", [(), ("north",)])
def test_round_with_too_few_members_says_so_until_the_deadline(bucket, platform, names):
    deliver(bucket, "north", "south")
    clock = Clock()
    round_ = make_round(bucket, clock=clock, spec=spec_of(*names))
    step = round_.reconcile(Calls())
    clock.now += 60
    finished = run(round_, platform)
    assert (step.phase, finished.reason) == (RoundPhase.COLLECTING, Reason.QUORUM_NOT_MET)
    for message in (step.message, finished.message):
        assert f"lists {len(names)} member" in message
        assert "minCount is 2" in message


def test_failed_outcome_names_the_absent(bucket, platform):
    deliver(bucket, "south")
    finished = run(make_round(bucket, spec=spec_of(*THREE), wait=False), platform)
    stored = Manifest(finished.document)
    assert (stored.members, stored.absent) == (list(THREE), ["north", "west"])
    assert "north, west" in finished.message


def test_message_stays_short_with_a_thousand_members(bucket):
    names = tuple(f"site-{number}" for number in range(1000))
    step = make_round(bucket, spec=spec_of(*names)).reconcile(Calls())
    assert step.awaited == names
    assert "site-9 and 990 more" in step.message


def test_member_is_awaited_until_it_replaces_an_unusable_update(bucket):
    deliver(bucket, *THREE)
    etag = bucket.stat(PREFIX + "west.safetensors").etag
    round_ = make_round(bucket, spec=spec_of(*THREE), unusable=lambda: [etag])
    assert round_.reconcile(Calls()).awaited == ("west",)


def test_masked_sum_needs_every_member(bucket):
    deliver(bucket, "north", "south")
    plain = spec_of(*THREE)
    masked = replace(plain, aggregation=replace(plain.aggregation, method="ModularSum"))
    collected = Collector.of(bucket, plain).collect(members=plain.members)
    with pytest.raises(RoundFailed, match="west") as caught:
        propose(masked, "uid", collected)
    assert caught.value.reason == Reason.QUORUM_NOT_MET


@pytest.mark.parametrize(
    ("late", "reason"), [("stranger", Reason.ALREADY_COMMITTED), ("west", Reason.OUTPUT_EXISTS)]
)
def test_rerun_considers_only_the_members_at_the_commit(bucket, platform, late, reason):
    deliver(bucket, "north", "south")
    assert run(make_round(bucket, spec=spec_of(*THREE), wait=False), platform).succeeded
    deliver(bucket, late)
    again = make_round(bucket, spec=spec_of("north", "stranger"), rerun=True)
    assert run(again, platform).reason == reason


def test_round_without_members_records_none(bucket, platform):
    deliver(bucket, "north", "south")
    finished = run(make_round(bucket, wait=False), platform)
    assert not finished.document.keys() & {"members", "absent"}


def test_preview_names_who_the_round_would_wait_for(bucket):
    deliver(bucket, "north", "south", "stranger")
    shown = preview(spec_of(*THREE), bucket, bucket, tuning=SMALL)
    assert "for west" in shown["message"]
    assert (shown["updates"]["accepted"], shown["updates"]["absent"]) == (2, ["west"])
    complete = preview(spec_of("north", "south"), bucket, bucket, tuning=SMALL)
    assert "would start immediately" in complete["message"]


@pytest.mark.parametrize("members", [None, listed(*THREE)], ids=["anyone", "members"])
def test_folder_supersedes_the_notice_of_its_site(bucket, members):
    for name in ("north", "south"):
        bucket.put(f"{PREFIX}{name}.safetensors", notice_for(name))
    upload_checkpoint(bucket, "north", tensors(5))
    collected = Collector.of(bucket, spec()).collect(members=members)
    assert len(collected.accepted) == 1
    assert [notice.key for notice in collected.notices] == [f"{PREFIX}south.safetensors"]
