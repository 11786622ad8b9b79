"""Whole rounds with the real reducer: one test per clause of docs/concepts/protocol.md."""

import dataclasses
import re

import numpy as np
import pytest
from support.aliased_uploads import aliasing
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import (
    OUTPUT,
    PREFIX,
    Clock,
    assert_mean,
    document,
    keys_under,
    make_round,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.sizing.memory import MIB, Sizing
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.report import report
from gradsharding._coordinator.rounds.rules.cleanup import clear_round_store, sweep_uploads
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.rounds.state.outcome import Decision, Verdict
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding._shared.store import Completion
from gradsharding.errors import StoreRefused, StoreUnreachable, StoreUnsupported
from gradsharding.errors.reason import StoredReason
from gradsharding_reducer.task import Outcome, PartResult, ReduceResult

SCRATCH = OUTPUT + ".round/"


def fill(bucket, count=3, spoil=None):
    """Upload and return weighted updates. ``spoil=(client, tensor, value)`` inserts a bad value."""
    updates = [(tensors(i), 10 + i) for i in range(count)]
    if spoil is not None:
        client, name, value = spoil
        updates[client][0][name].flat[3] = value
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    return updates


def go(bucket, platform, **options):
    return run(make_round(bucket, wait=options.pop("wait", False), **options), platform)


def assert_clean(bucket, finished):
    """Assert that only output and manifest, or the Failed outcome, remain, and no upload."""
    left = keys_under(bucket, OUTPUT)
    if finished.succeeded:
        assert left == [OUTPUT, OUTPUT + ".manifest.json"]
    else:
        assert [key for key in left if key.startswith(SCRATCH)] == [
            key for key in left if key.endswith("/outcome.json")
        ]
        assert len([key for key in left if key.startswith(SCRATCH)]) == 1
    assert bucket.list_uploads(OUTPUT) == []


# Endings


def test_success_leaves_output_and_manifest(bucket, platform):
    updates = fill(bucket)
    finished = go(bucket, platform)
    assert (finished.succeeded, finished.reason) == (True, "Succeeded")
    assert_mean(bucket, updates)
    assert_clean(bucket, finished)
    manifest = document(bucket)
    assert [(p["key"], p["weight"]) for p in manifest["participants"]] == [
        (f"{PREFIX}{i}.safetensors", 10 + i) for i in range(3)
    ]
    told = report(finished, "federation", OUTPUT, 1.0)
    assert told["updates"]["participants"] == 3
    assert told["shards"] == {"total": 2, "succeeded": 2, "retried": 0}
    assert told["bytes_read"] == 3 * sum(v.nbytes for v in updates[0][0].values())


def test_failure_leaves_outcome_with_rejections(bucket, platform):
    fill(bucket, 1)
    bucket.put(PREFIX + "x.safetensors", b"nonsense")
    finished = go(bucket, platform)
    assert finished.reason == "QuorumNotMet"
    assert re.search(r"\b1 usable.*\b2\b", finished.message)
    assert "x.safetensors" in finished.message
    assert_clean(bucket, finished)
    assert finished.document["rejected"][0]["key"] == PREFIX + "x.safetensors"


def test_layouts_that_disagree_fail_at_the_deadline(bucket, platform):
    fill(bucket, 4)
    for i in (1, 3):
        upload(
            bucket,
            f"{i}.safetensors",
            {f"module.{name}": value for name, value in tensors(i).items()},
        )
    finished = go(bucket, platform)
    assert finished.reason == "LayoutsDisagree"
    assert re.search(r"4 updates.* 2 .*layouts", finished.message)
    assert "prefix 'module.'" in finished.message
    assert_clean(bucket, finished)
    assert [row["key"] for row in finished.document["rejected"]] == [
        f"{PREFIX}{i}.safetensors" for i in range(4)
    ]


def test_disagreeing_layouts_wait_for_majority(bucket):
    clock = Clock()
    updates = fill(bucket, 2)
    other = {f"module.{name}": value for name, value in tensors(1).items()}
    upload(bucket, "1.safetensors", other)
    round_ = make_round(bucket, clock=clock, spec=spec(updates_maxCount=2))
    step = round_.reconcile(Calls())
    assert (step.phase, step.counts.accepted, step.counts.rejected) == (RoundPhase.COLLECTING, 0, 2)
    assert "0 of 2" in step.message
    assert re.search(r"2 updates.* 2 .*layouts", step.message)
    upload(bucket, "1.safetensors", updates[1][0], updates[1][1])  # fixed by its client
    round_.reconcile(Calls())  # puts the plan
    assert len(round_.reconcile(Calls()).plan.participants) == 2


def test_ignored_objects_are_reported(bucket, platform):
    fill(bucket)
    for name in ("a.pt", "b.pt", "c.npz", "README"):
        bucket.put(PREFIX + name, b"x")
    counts = {".pt": 2, ".npz": 1, "others": 1}
    round_ = make_round(bucket)
    step = round_.reconcile(Calls())
    assert (step.counts.found, step.counts.ignored) == (3, 4)
    assert "2 .pt, 1 .npz, 1 others" in step.message
    finished = go(bucket, platform)
    assert finished.succeeded
    assert document(bucket)["ignored"] == counts
    assert report(finished, "federation", OUTPUT, 1.0)["updates"]["ignored"] == counts


def test_no_quorum_reports_ignored_suffixes(bucket, platform):
    for name in ("a.pt", "b.pt"):
        bucket.put(PREFIX + name, b"x")
    finished = go(bucket, platform)
    assert finished.reason == "QuorumNotMet"
    assert re.search(r"\.safetensors.*\.npy.*2 \.pt", finished.message)
    assert finished.document["ignored"] == {".pt": 2}


def test_rerun_after_failure_starts_over(bucket, platform):
    fill(bucket, 1)
    assert go(bucket, platform).reason == "QuorumNotMet"
    updates = fill(bucket, 2)
    round_ = make_round(bucket, wait=False, rerun=True)
    round_.prepare_rerun()
    assert run(round_, platform).reason == "Succeeded"
    assert_mean(bucket, updates)
    assert keys_under(bucket, SCRATCH) == []


@pytest.mark.parametrize("verdict", [Verdict.FAILED, Verdict.COMPLETE])
def test_stale_outcome_does_not_apply_to_new_plan(bucket, platform, verdict):
    """An abandoned function or a concurrent process can write after cleanup."""
    updates = fill(bucket, 4, (1, "layer.bias", np.nan))  # whom a plan that is complete cannot drop
    late = Decision(verdict, 1, (), StoredReason("QuorumNotMet"), "too few")
    bucket.put(f"{SCRATCH}uid-1/1/outcome.json", late.to_json({}))
    bucket.put(f"{SCRATCH}uid-1/2/shards/0/1.json", b"{}")
    if verdict is Verdict.FAILED:
        assert go(bucket, platform).reason == "QuorumNotMet"
        bucket.put(f"{SCRATCH}uid-1/2/shards/0/1.json", b"{}")
    round_ = make_round(bucket, wait=False, rerun=True)
    round_.prepare_rerun()
    assert run(round_, platform).reason == "Succeeded"
    assert_mean(bucket, [updates[0], *updates[2:]])
    assert keys_under(bucket, SCRATCH) == []


def test_rerun_keeps_result_of_concurrent_rerun(bucket, platform):
    updates = fill(bucket)
    go(bucket, platform)
    bucket.delete([OUTPUT])
    stat, twins = bucket.stat, []

    def sleeping(key, *version):
        seen = stat(key, *version)
        if key == OUTPUT and not twins:
            twins.append(make_round(bucket, wait=False, rerun=True))
            twins[0].prepare_rerun()
            assert run(twins[0], platform).reason == "Succeeded"
        return seen

    bucket.stat = sleeping
    round_ = make_round(bucket, wait=False, rerun=True)
    round_.prepare_rerun()
    assert run(round_, platform).reason == "AlreadyCommitted"
    assert_mean(bucket, updates)


def test_failure_is_final_without_restart(bucket, platform):
    fill(bucket, 1)
    assert go(bucket, platform).reason == "QuorumNotMet"
    fill(bucket, 2)
    assert go(bucket, platform).reason == "QuorumNotMet"


def test_deleted_output_is_recomputed(bucket, platform):
    updates = fill(bucket)
    go(bucket, platform)
    bucket.delete([OUTPUT])
    round_ = make_round(bucket, wait=False, rerun=True)
    round_.prepare_rerun()
    assert run(round_, platform).reason == "Succeeded"
    assert_mean(bucket, updates)


# Collecting


def test_waits_for_max_count(bucket, platform):
    fill(bucket, 2)
    clock = Clock()
    round_ = make_round(bucket, clock=clock, spec=spec(updates_maxCount=3))
    step = round_.reconcile(Calls())
    assert (step.phase, step.counts.accepted) == ("Collecting", 2)
    assert "2 of 3 updates" in step.message
    updates = fill(bucket, 5)
    assert run(round_, platform).succeeded
    assert_mean(bucket, updates[:3])
    assert [row["key"] for row in document(bucket)["surplus"]] == [
        PREFIX + "3.safetensors",
        PREFIX + "4.safetensors",
    ]


def test_starts_at_the_deadline_with_a_quorum(bucket, platform):
    updates = fill(bucket, 2)
    clock = Clock()
    round_ = make_round(bucket, clock=clock)
    assert round_.reconcile(Calls()).phase == "Collecting"
    clock.now += 61
    assert run(round_, platform).succeeded
    assert_mean(bucket, updates)


def test_unsupported_store_is_rejected_before_planning(bucket, platform):
    fill(bucket)

    def check(_bucket, _prefix):
        raise StoreUnsupported("no conditional PUT")

    with pytest.raises(StoreUnsupported):
        go(bucket, platform, check_store=check)
    assert keys_under(bucket, SCRATCH) == []


def test_uniform_weights(bucket, platform):
    updates = fill(bucket)
    assert go(bucket, platform, spec=spec(aggregation_weighting="Uniform")).succeeded
    assert_mean(bucket, [(values, 1) for values, _ in updates])


# Bad values and vanished updates


def test_bad_values_are_excluded_and_named(bucket, platform):
    updates = fill(bucket, spoil=(1, "layer.weight", np.inf))
    finished = go(bucket, platform)
    assert finished.succeeded
    assert_mean(bucket, [updates[0], updates[2]])
    (excluded,) = document(bucket)["excluded"]
    assert excluded["key"] == PREFIX + "1.safetensors"
    assert re.search(r"not finite.*'layer.weight'.*byte 12\b", excluded["reason"])
    assert document(bucket)["plan"]["revision"] == 2


def test_bad_values_fail_the_round_under_fail(bucket, platform):
    fill(bucket, spoil=(1, "layer.weight", np.nan))
    finished = go(bucket, platform, spec=spec(aggregation_invalidUpdatePolicy="Fail"))
    assert finished.reason == "InvalidUpdate"
    assert re.search(r"1\.safetensors.*not finite", finished.message)
    assert finished.document["excluded"][0]["key"] == PREFIX + "1.safetensors"
    assert finished.document["plan"]["sha256"] == platform.tasks[0].plan
    assert_clean(bucket, finished)


def masked(seed):
    mask = np.where(np.tri(50, dtype=bool), np.float32(0), np.float32(-np.inf))
    return {"attention.mask": mask, **tensors(seed)}


def test_shared_infinity_mask_is_preserved(bucket, platform):
    updates = [(masked(i), 10 + i) for i in range(3)]
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    assert go(bucket, platform).succeeded
    assert_mean(bucket, updates)
    assert document(bucket)["plan"]["revision"] == 1
    assert np.isneginf(updates[0][0]["attention.mask"]).any()


def test_all_nan_client_does_not_exclude_others(bucket, platform):
    updates = [(masked(i), 10 + i) for i in range(3)]
    for values in updates[0][0].values():
        if values.dtype == np.float32:
            values[...] = np.nan
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    assert go(bucket, platform).succeeded
    assert_mean(bucket, updates[1:])
    assert [row["key"] for row in document(bucket)["excluded"]] == [PREFIX + "0.safetensors"]


def test_reason_notes_bad_value_shared_by_all(bucket, platform):
    updates = [(tensors(i), 10) for i in range(3)]
    for i, (values, examples) in enumerate(updates):
        values["layer.bias"][2] = np.nan
        upload(bucket, f"{i}.safetensors", values, examples)
    finished = go(bucket, platform)
    assert finished.reason == "QuorumNotMet"
    assert re.search(r"0\.safetensors.*not finite.*'layer.bias'.*byte 8\b", finished.message)
    assert "all 3 updates" in finished.message


def test_exclusion_below_the_quorum_fails(bucket, platform):
    fill(bucket, 2, spoil=(0, "layer.bias", np.nan))
    finished = go(bucket, platform)
    assert finished.reason == "QuorumNotMet"
    assert re.search(r"\b1\b.*minCount.*\b2\b", finished.message)
    assert_clean(bucket, finished)


def test_all_bad_clients_of_all_shards_are_dropped_at_once(bucket, platform):
    updates = [(tensors(i), 10) for i in range(4)]
    updates[0][0]["layer.weight"].flat[0] = np.nan
    updates[1][0]["layer.weight"].flat[-1] = np.nan  # in the other shard
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    assert go(bucket, platform).succeeded
    assert document(bucket)["plan"]["revision"] == 2
    assert len(document(bucket)["excluded"]) == 2


@pytest.mark.parametrize("policy", ["Exclude", "Fail"])
@pytest.mark.parametrize("how", ["removed", "overwritten"])
def test_update_lost_during_the_round(bucket, how, policy):
    updates = fill(bucket)
    key = PREFIX + "1.safetensors"

    def meddle(task, number):
        if number == 2:
            bucket.delete([key]) if how == "removed" else bucket.put(key, b"other")

    finished = go(
        bucket,
        InlinePlatform(bucket.origin, meddle),
        spec=spec(aggregation_invalidUpdatePolicy=policy),
    )
    if policy == "Fail":
        assert finished.reason == "InvalidUpdate"
        assert re.search(f"{key}.*{how}", finished.message)
    else:
        assert_mean(bucket, [updates[0], updates[2]])
        assert how in document(bucket)["excluded"][0]["reason"]
    assert_clean(bucket, finished)


def test_pinned_version_survives_an_overwrite():
    with MemoryStore(min_part=4096, versioned=True) as store:
        bucket = store.bucket("federation")
        updates = fill(bucket)

        def meddle(task, number):
            if number == 2:
                bucket.put(PREFIX + "1.safetensors", b"other")

        assert go(bucket, InlinePlatform(bucket.origin, meddle)).succeeded
        assert_mean(bucket, updates)
        assert document(bucket)["excluded"] == []


def test_disagreeing_booleans_fail_under_exclude_too(bucket, platform):
    for i in range(3):
        values = {"mask": np.array([True, i != 2, False]), "w": tensors(i)["layer.weight"]}
        upload(bucket, f"{i}.safetensors", values)
    finished = go(bucket, platform)
    assert finished.reason == "BoolDisagrees"
    assert re.search(r"'mask'.*byte 1\b", finished.message)


# Outputs of other writers


def test_foreign_output_is_left_alone(bucket, platform):
    fill(bucket)
    bucket.put(OUTPUT, b"mine, not yours")
    finished = go(bucket, platform)
    assert finished.reason == "OutputExists"
    assert "another process" in finished.message
    assert bucket.get(OUTPUT) == b"mine, not yours"
    assert platform.tasks == []


def test_foreign_output_that_appears_before_complete(bucket, platform):
    fill(bucket)

    def meddle(task, number):
        if number == 2:
            bucket.put(OUTPUT, b"foreign")

    finished = go(bucket, InlinePlatform(bucket.origin, meddle))
    assert finished.reason == "OutputExists"
    assert bucket.get(OUTPUT) == b"foreign"
    assert_clean(bucket, finished)


def test_the_same_round_again_is_already_committed(bucket, platform):
    fill(bucket)
    go(bucket, platform)
    again = go(bucket, platform, uid="uid-2")
    assert (again.succeeded, again.reason) == (True, "AlreadyCommitted")
    assert again.document["round"] == "uid-1"
    assert_clean(bucket, again)


@pytest.mark.parametrize("uid", ["uid-1", "uid-2"])
@pytest.mark.parametrize("what", ["new", "changed"])
def test_rerun_reports_new_or_changed_update(bucket, platform, what, uid):
    fill(bucket)
    go(bucket, platform)
    upload(bucket, "3.safetensors" if what == "new" else "1.safetensors", tensors(9))
    again = go(bucket, platform, uid=uid, rerun=True)
    assert (again.succeeded, again.reason) == (False, "OutputExists")
    assert f"{PREFIX}{'3' if what == 'new' else '1'}.safetensors" in again.message


def test_an_excluded_update_does_not_count_as_new(bucket, platform):
    fill(bucket, spoil=(1, "layer.weight", np.nan))
    bucket.put(PREFIX + "x.safetensors", b"nonsense")
    go(bucket, platform)
    assert go(bucket, platform, uid="uid-2").reason == "AlreadyCommitted"


# Uploads and parts


def test_dropped_upload_starts_new_revision(bucket):
    updates = fill(bucket)

    def meddle(task, number):
        if number == 2:
            for upload_id in bucket.list_uploads(OUTPUT):
                bucket.abort_upload(OUTPUT, upload_id)

    finished = go(bucket, InlinePlatform(bucket.origin, meddle))
    assert finished.succeeded
    assert document(bucket)["plan"]["revision"] == 2
    assert_mean(bucket, updates)


def test_repeatedly_dropped_upload_fails(bucket):
    fill(bucket)

    def meddle(task, number):
        for upload_id in bucket.list_uploads(OUTPUT):
            bucket.abort_upload(OUTPUT, upload_id)

    finished = go(bucket, InlinePlatform(bucket.origin, meddle))
    assert finished.reason == "UploadLost"
    assert "3 times" in finished.message
    assert_clean(bucket, finished)


def test_upload_dropped_after_the_decision_to_complete(store, bucket, platform):
    updates = fill(bucket)
    dropped = []

    def before(op, key):
        if op == "complete_upload" and not dropped:
            dropped.extend(bucket.list_uploads(OUTPUT))
            bucket.abort_upload(OUTPUT, dropped[0])

    store.before = before
    finished = go(bucket, platform, clock=Clock(step=1.0))
    assert finished.succeeded
    assert document(bucket)["plan"]["revision"] == 2
    assert_mean(bucket, updates)


def test_rejected_part_runs_again(store, bucket, platform):
    """A part's ETag changes after it was recorded, as with SSE-KMS. Only its shard runs again."""
    updates = fill(bucket)
    spoiled = []

    def before(op, key):
        if op == "complete_upload" and not spoiled:
            content = store.content("federation")
            (begun,) = content.uploads.values()
            begun.parts[2] = [("0" * 32, begun.parts[2][0][1])]
            spoiled.append(True)

    store.before = before
    finished = go(bucket, platform)
    assert finished.succeeded
    assert [task.shard for task in platform.tasks] == [0, 1, 1]
    assert_mean(bucket, updates)


def test_repeatedly_rejected_parts_fail(store, bucket, platform):
    fill(bucket)

    def before(op, key):
        if op == "complete_upload":
            (begun,) = store.content("federation").uploads.values()
            begun.parts[2] = [("0" * 32, begun.parts[2][0][1])]

    store.before = before
    finished = go(bucket, platform, clock=Clock(step=1.0))
    assert finished.reason == "PartsRejected"
    assert_clean(bucket, finished)


def test_concurrently_stored_plan_wins(store, bucket, platform):
    """Another process with the same UID stores a plan after this one created its upload."""
    updates = fill(bucket)
    theirs = []

    def before(op, key):
        if op == "put_new" and key.endswith("1/plan.json") and not theirs:
            theirs.append(True)
            other = make_round(bucket, wait=False)
            other.reconcile(Calls())

    store.before = before
    assert go(bucket, platform).succeeded
    assert_mean(bucket, updates)
    assert bucket.list_uploads(OUTPUT) == []


def test_records_of_another_plan_are_ignored(store, bucket, platform):
    """A late record of another plan must never count, or a wrong part would be completed."""
    fill(bucket)
    stale = ReduceResult(
        "uid-1",
        1,
        1,
        "f" * 64,
        Outcome.DONE,
        (PartResult(0, 2, 5, "e" * 32, "s" * 64),),
        finished=9e9,
    )
    bucket.put(f"{SCRATCH}uid-1/1/shards/1/2.json", stale.to_json())
    completed = []
    store.before = lambda op, key: completed.append(key) if op == "complete_upload" else None
    assert go(bucket, platform).succeeded
    assert [task.shard for task in platform.tasks] == [0, 1]
    assert len(completed) == 1


def test_outcomes_are_removed_last(store, bucket):
    """An interrupted cleanup must leave a failed round failed."""
    keys = Keys(OUTPUT, "uid-1")
    for key in (keys.plan(1), keys.outcome(1), keys.plan(2), keys.record(2, 0, 1), keys.outcome(2)):
        bucket.put(key, b"x")
    removed = []
    store.before = lambda op, key: removed.append(key) if op == "delete" else None
    clear_round_store(bucket, keys)
    assert removed[-1] == f"{keys.outcome(1)},{keys.outcome(2)}"
    assert keys_under(bucket, keys.folder) == []


def test_unreadable_record_means_the_shard_runs_again(bucket):
    updates = fill(bucket)

    def spoil(task, number):
        if number == 2:
            bucket.put(f"{SCRATCH}uid-1/1/shards/0/1.json", b"{half a rec")

    platform = InlinePlatform(bucket.origin, spoil)
    assert go(bucket, platform).succeeded
    assert [task.shard for task in platform.tasks] == [0, 1, 0]
    assert_mean(bucket, updates)


# Other


def test_replans_for_smaller_memory_limit(bucket):
    """A rerun with a smaller memoryMiB gets smaller parts, and drops no update."""
    updates = fill(bucket)
    large = Tuning(sizing=Sizing(part_bytes=200 * MIB, range_bytes=MIB, prefetch=1))
    first = make_round(bucket, wait=False, tuning=large)
    first.reconcile(Calls())
    assert len(first.context.round_store.plan(1)[0].parts) == 1
    assert go(bucket, InlinePlatform(bucket.origin)).succeeded
    assert document(bucket)["plan"]["revision"] == 2
    assert document(bucket)["excluded"] == []
    assert_mean(bucket, updates)


def test_unknown_stored_reason_is_reported_unchanged(bucket, platform):
    decision = Decision(
        Verdict.FAILED, 1, reason=StoredReason("MoonTooFull"), message="wait a week"
    )
    bucket.put(f"{SCRATCH}uid-1/1/outcome.json", decision.to_json({}))
    finished = run(make_round(bucket, wait=False), platform)
    assert (finished.succeeded, finished.reason, finished.message) == (
        False,
        "MoonTooFull",
        "wait a week",
    )
    assert report(finished, "federation", "out", 0.0)["reason"] == "MoonTooFull"


def test_plan_of_another_release_is_left_alone(bucket, platform):
    fill(bucket)
    bucket.put(f"{SCRATCH}uid-1/1/plan.json", b'{"version": 99}')
    finished = go(bucket, platform)
    assert finished.reason == "IncompatibleRelease"
    assert "version 99" in finished.message
    assert bucket.get(f"{SCRATCH}uid-1/1/plan.json") is not None


def test_an_outcome_of_another_release_is_left_alone(bucket, platform):
    fill(bucket)
    decided = f"{SCRATCH}uid-1/1/outcome.json"
    bucket.put(decided, b'{"version": 99}')
    round_ = make_round(bucket, wait=False)
    round_.prepare_rerun()
    assert run(round_, platform).reason == "IncompatibleRelease"
    assert bucket.get(decided) is not None


def test_ambiguous_complete_is_reported_in_status(bucket, platform):
    fill(bucket)
    complete, asked, said = bucket.complete_upload, [], set()

    def completing(key, upload, etags):
        asked.append(key)
        return Completion.UNCLEAR if len(asked) < 4 else complete(key, upload, etags)

    bucket.complete_upload = completing
    round_ = make_round(bucket, wait=False, clock=Clock(step=1.0))
    assert run(round_, platform, watch=lambda step, _calls: said.add(step.message)).succeeded
    assert any("3 times" in message for message in said)


def test_orphaned_uploads_are_swept_but_not_those_of_other_rounds(bucket, platform):
    fill(bucket)
    other = make_round(bucket, uid="uid-2", wait=False)
    other.reconcile(Calls())
    (theirs,) = bucket.list_uploads(OUTPUT)
    orphan = bucket.create_upload(OUTPUT)
    neighbour = bucket.create_upload(OUTPUT + "x")
    assert go(bucket, platform).succeeded
    assert bucket.list_uploads(OUTPUT) == [theirs]
    assert orphan != theirs
    assert bucket.list_uploads(OUTPUT + "x") == [neighbour]


def test_sweep_spares_a_foreign_upload_that_is_listed_under_other_ids(bucket):
    fill(bucket)
    other = make_round(bucket, uid="uid-2", wait=False)
    other.reconcile(Calls())
    (theirs,) = bucket.list_uploads(OUTPUT)
    own = make_round(bucket, wait=False)
    own.reconcile(Calls())
    orphan = bucket.create_upload(OUTPUT)
    assert len(bucket.list_uploads(OUTPUT)) == 3

    sweep_uploads(aliasing(bucket), own.context.keys)
    assert set(bucket.list_uploads(OUTPUT)) == {theirs, orphan}
    sweep_uploads(aliasing(bucket), other.context.keys)
    assert bucket.list_uploads(OUTPUT) == []


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("InvalidKey", "segment"),
        ("InvalidObjectState", "archived"),
        ("InvalidRequest", "encryption key"),
        ("InvalidRange", "size"),
    ],
)
def test_unreadable_object_rejects_only_that_update(bucket, platform, monkeypatch, code, reason):
    """A key, storage class or encryption can make one object unreadable with any permissions."""
    updates = fill(bucket)
    bucket.put(PREFIX + "./x.safetensors", b"x")
    begin = bucket.read_first

    def refusing(key, length, etag):
        if "/./" in key:
            raise StoreRefused("no", code)
        return begin(key, length, etag)

    monkeypatch.setattr(bucket, "read_first", refusing)
    assert go(bucket, platform).succeeded
    assert_mean(bucket, updates)
    assert reason in document(bucket)["rejected"][0]["reason"]


OVERLOAD = {f"m{number}": "1" for number in range(120)}
"""More metadata than a response can carry."""


def test_oversized_metadata_rejects_only_that_update(bucket, platform):
    updates = fill(bucket)
    bucket.put(f"{PREFIX}x.safetensors", bucket.get(f"{PREFIX}0.safetensors"), OVERLOAD)
    assert go(bucket, platform).succeeded
    assert_mean(bucket, updates)
    assert "header limit" in document(bucket)["rejected"][0]["reason"]


@pytest.mark.parametrize("operator_reads", [90, 200])
def test_oversized_metadata_during_round_excludes_update(bucket, monkeypatch, operator_reads):
    """Content and ETag are unchanged. If a proxy adds headers, functions hit the limit first."""
    monkeypatch.setattr("support.memory_store.MAX_METADATA", operator_reads)
    updates = fill(bucket)
    key = f"{PREFIX}1.safetensors"

    def overload(_task, number):
        if number == 1:
            bucket.put(key, bucket.get(key), OVERLOAD)

    assert go(bucket, InlinePlatform(bucket.origin, overload)).succeeded
    assert_mean(bucket, [updates[0], updates[2]])
    (row,) = document(bucket)["excluded"]
    assert row["key"] == key
    assert "header limit" in row["reason"]


def test_losing_plan_aborts_its_upload(bucket):
    fill(bucket)
    mine, theirs = make_round(bucket, wait=False), make_round(bucket, wait=False)
    theirs.reconcile(Calls())
    (winner,) = bucket.list_uploads(OUTPUT)
    stored = bucket.get(f"{SCRATCH}uid-1/1/plan.json")
    plan = dataclasses.replace(Plan.from_json(stored), upload=bucket.create_upload(OUTPUT))
    mine.context.round_store.put_plan(plan)
    assert bucket.list_uploads(OUTPUT) == [winner]
    assert bucket.get(f"{SCRATCH}uid-1/1/plan.json") == stored


def test_plan_with_lost_response_keeps_upload(bucket, monkeypatch):
    fill(bucket)
    put_new = bucket.put_new

    def lossy(key, body):
        put_new(key, body)
        raise StoreUnreachable("the answer was lost")

    monkeypatch.setattr(bucket, "put_new", lossy)
    make_round(bucket, wait=False).reconcile(Calls())
    plan = Plan.from_json(bucket.get(f"{SCRATCH}uid-1/1/plan.json"))
    assert bucket.list_uploads(OUTPUT) == [plan.upload]


@pytest.mark.parametrize("is_resumed", [False, True])
def test_output_key_is_checked_just_before_complete(is_resumed):
    """If Complete is not conditional, an output that appears during other requests must survive."""
    with MemoryStore(min_part=4096, atomic_complete=False) as store:
        bucket = store.bucket("federation")
        fill(bucket)
        outcome = f"{SCRATCH}uid-1/1/outcome.json"
        last_other = ("put_new", outcome)

        def crash(*request):
            if request == ("put_new", outcome):
                raise InterruptedError

        if is_resumed:  # it reads the plan and the records after its first check of the key
            store.after = crash
            with pytest.raises(InterruptedError):
                go(bucket, InlinePlatform(bucket.origin))
            last_other = ("get", f"{SCRATCH}uid-1/1/plan.json")

        def after(*request):
            if request == last_other:
                store.after = lambda *_: None
                bucket.put(OUTPUT, b"foreign")

        store.after = after
        finished = go(bucket, InlinePlatform(bucket.origin))
        assert finished.reason == "OutputExists"
        assert bucket.get(OUTPUT) == b"foreign"
