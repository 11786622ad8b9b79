"""Crash or pause a round before and after each of its store operations."""

import threading

import numpy as np
import pytest
from support.memory_store import MemoryStore
from support.processes import MIN_PART, Process
from support.round_kit import OUTPUT, assert_mean, document, keys_under, spec, tensors, upload
from support.sweeps import sampled, soak

from gradsharding._coordinator.rounds.state.output import read_output

pytestmark = pytest.mark.timeout(300)


class World:
    """A store with three updates; with ``exclude`` the second holds a NaN."""

    def __init__(self, exclude):
        self.store = MemoryStore(min_part=MIN_PART)
        self.bucket = self.store.bucket("federation")
        updates = [(tensors(i, 2400), 10 + i) for i in range(3)]
        if exclude:
            updates[1][0]["layer.weight"][100, 3] = np.nan
        for i, (values, examples) in enumerate(updates):
            upload(self.bucket, f"{i}.safetensors", values, examples)
        self.expected = [update for i, update in enumerate(updates) if not (exclude and i == 1)]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.store.close()

    def check(self, uids=("uid-1",)):
        """Assert a correct output and manifest, and no leftover objects or uploads."""
        assert_mean(self.bucket, self.expected)
        assert keys_under(self.bucket, OUTPUT) == [OUTPUT, OUTPUT + ".manifest.json"]
        assert self.bucket.list_uploads(OUTPUT) == []
        manifest = document(self.bucket)
        assert manifest["round"] in uids
        assert [p["weight"] for p in manifest["participants"]] == [
            weight for _, weight in self.expected
        ]
        assert len(manifest["excluded"]) == 3 - len(self.expected)
        plan = manifest["plan"]
        assert read_output(self.bucket, OUTPUT).plan == (
            manifest["round"],
            plan["revision"],
            plan["sha256"],
        )
        assert manifest["output"]["etag"] == self.bucket.stat(OUTPUT).etag
        assert [p["number"] for p in manifest["parts"]] == list(range(1, plan["parts"] + 1))


def operations_of_a_round(exclude):
    with World(exclude) as world, Process(world.store) as process:
        process.run()
        assert process.finished.reason == "Succeeded"
        world.check()
        return process.operations


@pytest.mark.parametrize(
    ("exclude", "moment", "stride"),
    [
        (False, "after", 1),
        (True, "before", 5),
        soak(False, "before", 1),
        soak(True, "before", 1),
        soak(True, "after", 1),
    ],
)
@pytest.mark.slow
def test_crash_at_every_operation(exclude, moment, stride):
    count = len(operations_of_a_round(exclude))
    assert count > 30
    crashed, points = 0, range(0, count, stride)
    for number in points:
        with World(exclude) as world:
            with Process(world.store, at=(number, moment)) as first:
                first.run()
                crashed += first.crashed
            recorded = {
                key for key in keys_under(world.bucket, OUTPUT + ".round/") if "/shards/" in key
            }
            with Process(world.store, rerun=True) as second:
                second.run()
                assert second.finished.succeeded, (number, first.operations[-1], second.finished)
                again = {key for op, key in second.operations if op == "http PUT"}
            world.check()
            assert not again & recorded, "a recorded shard ran again"
    assert crashed >= len(points) - 2  # timing may shift the very last operations


@pytest.mark.parametrize(
    ("exclude", "other_uid", "stride"),
    [
        (True, "uid-1", 5),
        (False, "uid-2", 5),
        *(soak(exclude, uid, 1) for exclude in (False, True) for uid in ("uid-1", "uid-2")),
    ],
)
@pytest.mark.slow
def test_pause_at_every_operation(exclude, other_uid, stride):
    """One of two processes pauses at each operation until the other has finished."""
    uids = ("uid-1", other_uid)
    operations = operations_of_a_round(exclude)
    refused = 0
    for number in range(0, len(operations), stride):
        moment = "before" if number % 2 else "after"
        with (
            World(exclude) as world,
            Process(world.store, uids[0], (number, moment), "pause") as sleeper,
        ):
            thread = threading.Thread(target=sleeper.run)
            thread.start()
            while thread.is_alive() and not sleeper.paused.wait(0.01):
                pass
            with Process(world.store, uids[1]) as other:
                other.run()
            sleeper.resume.set()
            thread.join(60)
            context = (number, operations[number], sleeper.finished, other.finished)
            assert sleeper.finished is not None, context
            assert sleeper.finished.succeeded, context
            if not other.finished.succeeded:
                # Another round may run after the first wrote its output but before its manifest,
                # when the output's owner cannot be determined yet.
                assert (uids[1], other.finished.reason) == ("uid-2", "OutputExists"), context
                world.bucket.delete([OUTPUT + ".round/uid-2/1/outcome.json"])
                refused += 1
            world.check(uids)
    assert refused <= 8


@pytest.mark.parametrize(
    ("other_uid", "reason"), [("uid-1", "Succeeded"), ("uid-2", "AlreadyCommitted")]
)
def test_reducers_stop_before_cleanup(other_uid, reason):
    """Another process commits while a record is in transit. It arrives after cleanup's listing."""
    folder = OUTPUT + ".round/uid-1/"
    in_transit, cleaning = threading.Event(), threading.Event()
    handlers = []

    def before(op, key):
        if (op, key) == ("http PUT", folder + "1/shards/1/2.json"):
            handlers.append(threading.current_thread())
            in_transit.set()
            assert cleaning.wait(30)
        elif (op, key) == ("list", folder) and process.platform.tasks and not other.finished:
            assert in_transit.wait(30)
            other.run()
            # A process with the same UID empties the folder, which would leave nothing to delete.
            world.bucket.put(folder + "1/header", b"")
        elif op == "delete":
            cleaning.set()
            handlers[0].join(30)

    with (
        World(exclude=False) as world,
        Process(world.store) as process,
        Process(world.store, other_uid) as other,
    ):
        process.store.before, process.store.after = before, lambda _op, _key: None
        process.run()
        assert cleaning.is_set()
        assert (process.finished.reason, other.finished.reason) == (reason, "Succeeded")
        world.check([other_uid])


@pytest.mark.parametrize("moment", [soak("before"), "after"])
@sampled(5)
def test_crash_while_rerunning_failed_round(moment, stride):
    """A bad update failed the round and was fixed. The second run crashes at each operation."""
    fail = spec(aggregation_invalidUpdatePolicy="Fail")

    def failed_world():
        world = World(exclude=True)
        with Process(world.store, spec=fail) as first:
            first.run()
            assert first.finished.reason == "InvalidUpdate"
        fixed = tensors(1, 2400)
        upload(world.bucket, "1.safetensors", fixed, 11)
        world.expected = [(tensors(i, 2400), 10 + i) for i in range(3)]
        return world

    with failed_world() as world, Process(world.store, spec=fail, rerun=True) as second:
        second.run()
        assert second.finished.succeeded
        count = len(second.operations)
    for number in range(0, count, stride):
        with failed_world() as world:
            with Process(world.store, at=(number, moment), spec=fail, rerun=True) as second:
                second.run()
            with Process(world.store, spec=fail, rerun=True) as third:
                third.run()
                assert third.finished.succeeded, (number, second.operations[-1], third.finished)
            world.check()


@pytest.mark.parametrize("moment", ["before", "after"])
@sampled(5)
def test_crash_in_failing_round(moment, stride):
    """After a restart it fails for the same reason and leaves only its outcome."""
    fail = spec(aggregation_invalidUpdatePolicy="Fail")

    def run_once(world, **options):
        with Process(world.store, spec=fail, prepare_rerun=False, **options) as process:
            process.run()
            return process

    with World(exclude=True) as world:
        count = len(run_once(world).operations)
    for number in range(0, count, stride):
        with World(exclude=True) as world:
            run_once(world, at=(number, moment))
            finished = run_once(world).finished
            assert (finished.succeeded, finished.reason) == (False, "InvalidUpdate"), (
                number,
                finished,
            )
            assert keys_under(world.bucket, OUTPUT) == [OUTPUT + ".round/uid-1/1/outcome.json"]
            assert world.bucket.list_uploads(OUTPUT) == []
