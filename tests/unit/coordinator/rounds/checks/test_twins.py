"""Races found by tests/protocol: one process pauses while its twin completes some outputs."""

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.processes import MIN_PART, Crash, Process
from support.round_kit import OUTPUT, Clock, document, keys_under, make_round, run
from support.server_step_rounds import STATE, asked, fill

from gradsharding._coordinator.rounds.state.outcome import Decision, Verdict
from gradsharding._coordinator.rounds.state.step import Intent
from gradsharding._shared.store import Completion
from gradsharding._tools.verification.verify import verify

MOMENTUM, VARIANCE = (f"{STATE}{name}.safetensors" for name in ("momentum", "variance"))


@pytest.fixture
def store():
    with MemoryStore(min_part=MIN_PART) as made:
        yield made


@pytest.fixture
def bucket(store):
    made = store.bucket("federation")
    fill(made)
    return made


def finish(bucket):
    """Run the round, assert a correct result with no leftovers, and return the revision."""
    round_ = make_round(bucket, wait=False, clock=Clock(step=1.0), spec=asked("FedAdam"))
    finished = run(round_, InlinePlatform(bucket.origin))
    assert finished.succeeded, finished
    assert verify(bucket, bucket, OUTPUT).difference is None
    assert keys_under(bucket, OUTPUT) == [OUTPUT, OUTPUT + ".manifest.json"]
    for key in (OUTPUT, MOMENTUM, VARIANCE):
        assert bucket.list_uploads(key) == []
    return document(bucket)["plan"]["revision"]


def test_vector_of_earlier_revision_does_not_hide_a_lost_upload(store, bucket):
    losses = [OUTPUT, MOMENTUM]

    def lose_upload(operation, key):
        if operation == "complete_upload" and key in losses[:1]:
            losses.remove(key)
            (upload,) = bucket.list_uploads(key)
            bucket.abort_upload(key, upload)

    store.before = lose_upload
    assert finish(bucket) == 3


@pytest.mark.parametrize("taken", [MOMENTUM, VARIANCE])
def test_foreign_vector_that_appears_after_the_last_check_is_kept(store, bucket, taken):
    """Only the round's own vector may be replaced, so every other Complete is conditional."""

    def take_key(operation, key):
        if (operation, key) == ("complete_upload", taken):
            bucket.put(taken, b"foreign")

    store.before = take_key
    round_ = make_round(bucket, wait=False, clock=Clock(step=1.0), spec=asked("FedAdam"))
    finished = run(round_, InlinePlatform(bucket.origin))
    assert bucket.get(taken) == b"foreign"
    assert finished.reason == "OutputExists"
    assert bucket.stat(OUTPUT) is None


def test_vector_of_later_revision_is_kept(store, bucket):
    """While the process is paused, an upload is lost and its twin completes revision 2's state."""
    stat, twins = bucket.stat, []

    def run_a_twin():
        plan = document(bucket, f"{OUTPUT}.round/uid-1/1/plan.json")
        upload = next(row["upload"] for row in plan["outputs"] if row["key"] == VARIANCE)
        bucket.abort_upload(VARIANCE, upload)
        with Process(store, prepare_rerun=False, spec=asked("FedAdam")) as twin:
            complete = twin.bucket.complete_upload

            def completing(key, upload, etags):
                if key == OUTPUT:
                    raise Crash
                return complete(key, upload, etags)

            twin.bucket.complete_upload = completing
            twin.run()
            assert twin.crashed

    def sleeping(key, *version):
        is_decided = stat(f"{OUTPUT}.round/uid-1/1/outcome.json") is not None
        if key == MOMENTUM and is_decided and not twins:
            twins.append("ran")
            run_a_twin()
        return stat(key, *version)

    bucket.stat = sleeping
    assert finish(bucket) == 2, "the vectors of revision 2 were good"
    assert twins


def test_missing_upload_may_have_been_completed(bucket):
    """A twin completes it after this process lost the response to its own Complete."""
    complete, list_parts, lost = bucket.complete_upload, bucket.list_parts, []

    def completing(key, upload, etags):
        if key == MOMENTUM and not lost:
            lost.append((key, upload, etags))
            return Completion.UNCLEAR
        return complete(key, upload, etags)

    def listing(key, upload):
        if key == MOMENTUM and len(lost) == 1:
            assert complete(*lost[0]) is Completion.COMPLETED
            lost.append("completed")
        return list_parts(key, upload)

    bucket.complete_upload, bucket.list_parts = completing, listing
    assert finish(bucket) == 1, "no upload was lost"
    assert len(lost) == 2


@pytest.mark.parametrize("key", [VARIANCE, OUTPUT])
def test_parts_rejected_after_vector_are_rechecked(bucket, key):
    """A twin may have recomputed them since their records were read."""
    complete, rejected = bucket.complete_upload, []

    def completing(where, upload, etags):
        if where == key and not rejected:
            rejected.append(where)
            return Completion.INVALID_PART
        return complete(where, upload, etags)

    bucket.complete_upload = completing
    assert finish(bucket) == 1
    assert rejected


def test_late_outcome_does_not_restart_deleted_round(bucket):
    """A paused twin stores its outcome after everything has been cleaned up."""
    late = Decision(Verdict.COMPLETE, 1, ())
    bucket.put(f"{OUTPUT}.round/uid-1/1/outcome.json", late.to_json({}))
    round_ = make_round(bucket, wait=False, spec=asked("FedAdam"))
    platform = InlinePlatform(bucket.origin)
    finished = run(round_, platform, intent=lambda: Intent.DELETE)
    assert finished.reason == "Deleted"
    assert keys_under(bucket, OUTPUT) == []
