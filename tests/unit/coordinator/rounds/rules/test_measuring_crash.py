"""Crash rounds that measure before folding, after each operation that changes the store.

A crash at a read leaves the same state as one after the previous write. Measurements are decided
once, and every later process uses them.
"""

import threading

import numpy as np
import pytest
from support.clipped_rounds import STATE, clipped, fill
from support.memory_store import MemoryStore
from support.processes import MIN_PART, Process
from support.round_kit import OUTPUT, document, keys_under, run, spec, upload
from support.server_step_rounds import assert_nothing
from support.sweeps import sampled, soak

from gradsharding._coordinator.rounds.state.step import Intent
from gradsharding._tools.verification.verify import verify

pytestmark = pytest.mark.timeout(300)

READS = {"get", "stat", "read", "read_first", "list", "list_parts", "list_uploads", "http GET"}

BULYAN = {"method": "Bulyan", "byzantine": 0, "weighting": "Uniform"}
CASES = {
    "Bulyan": (spec(aggregation=BULYAN, updates_minCount=5, updates_maxCount=20), None, 2),
    "a clipped mean, one with an infinity": (clipped(), np.inf, 3),
    "clipped MultiKrum, one with a NaN": (clipped("MultiKrum"), np.nan, 3),
    "clipped FedAdam, one with a NaN": (clipped("FedAdam"), np.nan, 2),
}
"""The spec, a bad value in one of the six updates, and the expected revisions: one per
measurement, one to fold, and one more if only the fold finds the bad value."""


class World:
    """A store with a base and six updates, of which the third may hold a bad value."""

    def __init__(self, bad=None):
        self.store = MemoryStore(min_part=MIN_PART)
        self.bucket = self.store.bucket("federation")
        _, updates = fill(self.bucket, 2400)
        if bad is not None:
            updates[2]["layer.weight"][100, 3] = bad
            upload(self.bucket, "2.safetensors", updates[2], 12)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.store.close()

    def result(self):
        """Assert that nothing is left over; return the tensors, participation and revision."""
        bucket, stored = self.bucket, document(self.bucket)
        states = [row["key"] for row in stored.get("state", ())]
        assert keys_under(bucket, OUTPUT) == [OUTPUT, OUTPUT + ".manifest.json"]
        assert keys_under(bucket, STATE) == states
        for key in (OUTPUT, *states):
            assert bucket.list_uploads(key) == []
        bodies = [bucket.get(key) for key in (OUTPUT, *states)]
        sections = [body[8 + int.from_bytes(body[:8], "little") :] for body in bodies]
        people = [
            stored[role] for role in ("participants", "excluded", "unchosen") if role in stored
        ]
        return sections, people, stored["plan"]["revision"]

    def stored(self):
        """Return the keys in the round store."""
        return set(keys_under(self.bucket, OUTPUT + ".round/"))


def changes_of(process):
    """Return a crash point after each operation of the process that is not a read."""
    changes = [i for i, (name, _) in enumerate(process.operations) if name not in READS]
    assert len(changes) > 10
    return [(number, "after") for number in changes]


@pytest.mark.parametrize(
    "case", [case if case == "clipped FedAdam, one with a NaN" else soak(case) for case in CASES]
)
@pytest.mark.slow
def test_crash_after_every_change(case):
    wanted, bad, revisions = CASES[case]
    with World(bad) as world, Process(world.store, spec=wanted) as process:
        process.run()
        assert process.finished.succeeded, process.finished
        expected = world.result()
        assert expected[2] == revisions
        assert verify(world.bucket, world.bucket, OUTPUT).difference is None
        changes = changes_of(process)
    resumed = crashed = 0
    for at in changes:
        with World(bad) as world:
            with Process(world.store, at=at, spec=wanted) as first:
                first.run()
            crashed += first.crashed
            known = {key for key in world.stored() if "/shards/" in key or "outcome" in key}
            resumed += any("outcome" in key for key in known)
            with Process(world.store, rerun=True, spec=wanted) as second:
                second.run()
            context = (at, first.operations[-1], second.finished)
            assert second.finished.succeeded, context
            assert world.result() == expected, context
            again = {key for op, key in second.operations if op in ("http PUT", "put_new")}
            assert not again & known, (context, "a measurement or decision was repeated")
    assert crashed >= len(changes) - 2  # timing can remove the last few operations
    assert resumed > len(changes) // 4


@pytest.mark.parametrize("case", ["Bulyan", "clipped MultiKrum, one with a NaN"])
@sampled(4)
def test_two_processes_share_one_decision(case, stride):
    """One of them pauses after each write until the other has finished."""
    wanted, bad, _ = CASES[case]
    with World(bad) as world, Process(world.store, spec=wanted) as process:
        process.run()
        expected, changes = world.result(), changes_of(process)
    for at in changes[::stride]:
        with World(bad) as world, Process(world.store, at=at, act="pause", spec=wanted) as sleeper:
            thread = threading.Thread(target=sleeper.run)
            thread.start()
            while thread.is_alive() and not sleeper.paused.wait(0.01):
                pass
            with Process(world.store, spec=wanted) as other:
                other.run()
            sleeper.resume.set()
            thread.join(60)
            context = (at, process.operations[at[0]], sleeper.finished, other.finished)
            assert other.finished.succeeded, context
            assert sleeper.finished is not None, context
            assert sleeper.finished.succeeded, context
            assert world.result() == expected, context


@sampled(2)
@pytest.mark.slow
def test_selected_update_deleted_after_crash(stride):
    """The selection is repeated from the stored distances, if there are any."""
    wanted = clipped("MultiKrum")
    with World() as world, Process(world.store, spec=wanted) as process:
        process.run()
        expected, changes = world.result(), changes_of(process)
        chosen = document(world.bucket)["participants"][0]["key"]
    left = set()
    for at in changes[::stride]:
        with World() as world:
            with Process(world.store, at=at, spec=wanted) as first:
                first.run()
            if world.bucket.stat(OUTPUT) is not None:
                break  # the update is no longer needed
            decided = any(key.endswith("/1/outcome.json") for key in world.stored())
            world.bucket.delete([chosen])
            with Process(world.store, rerun=True, spec=wanted) as second:
                second.run()
            context = (at, first.operations[-1], second.finished)
            assert second.finished.succeeded, context
            distances = [task for task in second.platform.tasks if task.revision == 1]
            assert not (decided and distances), context
            combined = tuple(row["key"] for row in document(world.bucket)["participants"])
            if chosen in combined:  # all of it had been read
                assert world.result() == expected, context
            else:
                assert verify(world.bucket, world.bucket, OUTPUT).difference is None, context
                left.add(combined)
    assert len(left) == 1, left


@sampled(3)
def test_deletion_after_crash_completes_or_cleans_up(stride):
    wanted = clipped("FedAdam")
    with World() as world, Process(world.store, spec=wanted) as process:
        process.run()
        expected, changes = world.result(), changes_of(process)
    ends = set()
    for at in changes[::stride]:
        with World() as world:
            with Process(world.store, at=at, spec=wanted) as first:
                first.run()
            with Process(world.store, prepare_rerun=False, spec=wanted) as second:
                finished = run(second.round, second.platform, intent=lambda: Intent.DELETE)
            ends.add(finished.succeeded)
            if finished.succeeded:
                assert world.result() == expected
            else:
                assert_nothing(world.bucket)
                assert world.stored() == set()
    assert ends == {True, False}
