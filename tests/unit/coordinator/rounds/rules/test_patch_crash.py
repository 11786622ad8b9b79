"""Crash or pause a round that writes a patch, before and after each of its store operations."""

import threading
from functools import cache

import numpy as np
import pytest
from support.encoded_updates import encoded_update
from support.memory_store import MemoryStore
from support.patch_kit import (
    assert_committed,
    assert_no_outputs,
    data_of,
    fill,
    model,
    output_keys,
    patch_spec,
)
from support.processes import MIN_PART, Process
from support.round_kit import OUTPUT, PREFIX, document, keys_under, run
from support.sweeps import soak

from gradsharding._coordinator.rounds.state.step import Intent

pytestmark = pytest.mark.timeout(600)

ROUNDS = {
    "plain": patch_spec("FedAvg", "Int4"),
    # It measures, excludes an update, and then writes an optimizer's state too.
    "revised": patch_spec("FedAvgM", "Int4", {"clipping": {"maxNorm": 1.0}}),
}


class World:
    """A store with a base and three deltas, of which the revised round's last holds a NaN."""

    def __init__(self, kind):
        self.kind, self.spec = kind, ROUNDS[kind]
        self.store = MemoryStore(min_part=MIN_PART)
        self.bucket = self.store.bucket("federation")
        fill(self.bucket, rows=121)
        if kind == "revised":
            values = model(3, rows=121)
            values["layer.weight"][100, 3] = np.nan
            self.bucket.put(f"{PREFIX}2.safetensors", encoded_update(values))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.store.close()

    def process(self, *arguments, **options):
        return Process(self.store, *arguments, spec=self.spec, **options)

    def check_visible_model(self):
        """Assert that a model never exists without its state and patch."""
        exist = [self.bucket.stat(key) is not None for key in output_keys(self.spec)]
        assert all(exist) or not exist[-1]

    def check(self):
        assert_committed(self.bucket, self.spec)
        assert data_of(self.bucket, self.spec) == undisturbed(self.kind)[1]


@cache
def undisturbed(kind):
    """Return the operations and the outputs' data of a round without faults."""
    with World(kind) as world, world.process() as process:
        process.run()
        assert process.finished.reason == "Succeeded"
        stored = document(world.bucket)
        assert (len(stored["plan"]["shards"]), len(stored["excluded"])) == (2, kind == "revised")
        return process.operations, data_of(world.bucket, world.spec)


def points(kind, stride):
    """Return every ``stride``-th operation, and all that complete an upload."""
    operations, _ = undisturbed(kind)
    return [n for n, (op, _) in enumerate(operations) if not n % stride or op == "complete_upload"]


@pytest.mark.parametrize(
    ("kind", "moment", "stride"),
    [
        ("plain", "after", 7),
        ("revised", "before", 23),
        *(soak(kind, moment, 1) for kind in ROUNDS for moment in ("before", "after")),
    ],
)
@pytest.mark.slow
def test_crash_at_every_operation(kind, moment, stride):
    numbers, crashed = points(kind, stride), 0
    for number in numbers:
        with World(kind) as world:
            with world.process(at=(number, moment)) as first:
                first.run()
                crashed += first.crashed
            world.check_visible_model()
            recorded = {key for key in keys_under(world.bucket, OUTPUT) if "/shards/" in key}
            with world.process(rerun=True) as second:
                second.run()
                assert second.finished.succeeded, (number, first.operations[-1], second.finished)
            world.check()
            again = {key for op, key in second.operations if op == "http PUT"}
            assert not again & recorded, "a recorded shard ran again"
    assert crashed >= 0.9 * len(numbers)  # timing may shift the last operations


@pytest.mark.parametrize(("kind", "stride"), [("plain", 17), *(soak(kind, 1) for kind in ROUNDS)])
def test_pause_at_every_operation(kind, stride):
    """One of two coordinators of a round pauses at each operation until the other has finished."""
    for number in points(kind, stride):
        at = (number, "before" if number % 2 else "after")
        with World(kind) as world, world.process("uid-1", at, "pause") as sleeper:
            thread = threading.Thread(target=sleeper.run)
            thread.start()
            while thread.is_alive() and not sleeper.paused.wait(0.01):
                pass
            with world.process() as other:
                other.run()
            sleeper.resume.set()
            thread.join(60)
            context = (number, sleeper.finished, other.finished)
            assert sleeper.finished is not None, context
            assert sleeper.finished.succeeded, context
            assert other.finished.succeeded, context
            world.check()


@pytest.mark.parametrize("stride", [17, soak(1)])
def test_deletion_after_crash_leaves_all_outputs_or_none(stride):
    ends = set()
    for number in points("plain", stride):
        with World("plain") as world:
            with world.process(at=(number, "after")) as first:
                first.run()
            with world.process(prepare_rerun=False) as second:
                finished = run(second.round, second.platform, intent=lambda: Intent.DELETE)
            ends.add(finished.succeeded)
            if finished.succeeded:
                world.check()
            else:
                assert_no_outputs(world.bucket, world.spec)
                assert keys_under(world.bucket, OUTPUT) == []
    assert ends == {True, False}
