"""Rounds with multi-file updates and a split output."""

import json
import threading
from collections import Counter

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.processes import MIN_PART, Process
from support.round_kit import (
    PREFIX,
    Clock,
    checkpoint,
    document,
    every_cut,
    keys_under,
    make_round,
    mean,
    output_tensors,
    run,
    spec,
    tensors,
    upload,
    upload_checkpoint,
)
from support.split_rounds import FILES, FOLDER, INDEX, OUTPUT_SPEC, UPDATES, asked, fill, loaded
from support.sweeps import sampled, soak

from gradsharding._coordinator.rounds.state.step import Intent
from gradsharding._tools.verification.verify import verify


def go(bucket, platform, uid="uid-1", wanted=None, **options):
    round_ = make_round(bucket, uid, wait=False, spec=wanted or asked(), **options)
    return run(round_, platform)


def assert_right(bucket, key=INDEX):
    got, want = loaded(bucket, key)[0], mean(UPDATES)
    assert {name: values.tobytes() for name, values in got.items()} == {
        name: values.tobytes() for name, values in want.items()
    }


def test_three_files_in_and_three_out(bucket, platform):
    fill(bucket)
    finished = go(bucket, platform)
    assert finished.succeeded, finished
    assert_right(bucket)
    assert (
        json.loads(checkpoint(UPDATES[0][0])["model.safetensors.index.json"])["weight_map"]
        == (loaded(bucket)[1])
    )
    assert [key for key in keys_under(bucket, FOLDER) if "/updates/" not in key] == [
        *FILES,
        INDEX,
        f"{INDEX}.manifest.json",
    ]
    assert verify(bucket, bucket, INDEX).difference is None
    stored = document(bucket, f"{INDEX}.manifest.json")
    assert [row["key"] for row in stored["files"]] == FILES
    assert [row["etag"] for row in stored["files"]] == [bucket.stat(key).etag for key in FILES]
    assert stored["output"]["bytes"] == sum(bucket.stat(key).size for key in FILES)
    index = json.loads(bucket.get(INDEX))["metadata"]
    assert index["total_size"] == sum(values.nbytes for values in UPDATES[0][0].values())


def test_split_output_matches_single_file_for_any_partitioning(bucket):
    fill(bucket)
    one = spec(output_key="one.safetensors")
    assert go(bucket, InlinePlatform(bucket.origin), "one", one).succeeded
    whole = {n: v.tobytes() for n, v in output_tensors(bucket, "one.safetensors").items()}
    for name, changes, tuning in every_cut():
        key = f"{name}/model.safetensors.index.json"
        wanted = asked(key, **changes)
        assert go(bucket, InlinePlatform(bucket.origin), name, wanted, tuning=tuning).succeeded
        assert {n: v.tobytes() for n, v in loaded(bucket, key)[0].items()} == whole
        assert verify(bucket, bucket, key).difference is None


def test_split_output_can_be_update_of_next_round(bucket, platform):
    fill(bucket)
    assert go(bucket, platform).succeeded
    for name in ("a", "b"):
        for key in (*FILES, INDEX):
            bucket.put(f"next/{name}/{key.removeprefix(FOLDER)}", bucket.get(key))
    wanted = spec(updates_prefix="next/", output_key="next.safetensors")
    assert go(bucket, platform, "uid-2", wanted).succeeded
    weights = [
        row["weight"] for row in document(bucket, "next.safetensors.manifest.json")["participants"]
    ]
    assert weights == [6, 6]


def test_split_follows_majority_of_updates(bucket, platform):
    """Single-file updates produce one file, which still has an index."""
    for i, (values, examples) in enumerate(UPDATES[:2]):
        upload(bucket, f"{i}.safetensors", values, examples)
    values = {name: UPDATES[2][0][name] for name in UPDATES[2][0]}
    upload_checkpoint(bucket, "2", values, 3)
    assert go(bucket, platform).succeeded
    assert_right(bucket)
    assert set(loaded(bucket)[1].values()) == {"model-00001-of-00001.safetensors"}
    assert verify(bucket, bucket, INDEX).difference is None


def test_split_with_exclusion_and_krum(bucket, platform):
    """Later revisions keep the files."""
    fill(bucket)
    bad = tensors(3, 30_000)
    bad["layer.weight"][5, 5] = np.nan
    upload_checkpoint(bucket, "3", bad, 9)
    assert go(bucket, platform).succeeded
    assert_right(bucket)
    wanted = asked(
        "krum/model.safetensors.index.json",
        aggregation={"method": "Krum"},
        updates_minCount=3,
        updates_maxCount=4,
    )
    finished = go(bucket, platform, "uid-2", wanted)
    assert finished.succeeded, finished
    assert verify(bucket, bucket, "krum/model.safetensors.index.json").difference is None


def test_split_with_selection_and_clipping(bucket, platform):
    """One file has no selected tensor. The base's tensor order interleaves all files."""
    fill(bucket)
    wanted = asked("some/model.safetensors.index.json", updates_tensors={"exclude": ["layer.bias"]})
    assert go(bucket, platform, "some", wanted).succeeded
    assert set(loaded(bucket, "some/model.safetensors.index.json")[1].values()) == {
        "model-00001-of-00002.safetensors",
        "model-00002-of-00002.safetensors",
    }
    upload(bucket, "base.safetensors", tensors(7, 30_000), prefix="")
    clipped = {"base": {"key": "base.safetensors"}, "clipping": {"maxNorm": 1.0}}
    wanted = asked("clipped/model.safetensors.index.json", aggregation=clipped)
    assert go(bucket, platform, "clipped", wanted).succeeded
    for name, files in (("some", 2), ("clipped", 1)):
        key = f"{name}/model.safetensors.index.json"
        assert verify(bucket, bucket, key).difference is None
        assert len(document(bucket, f"{key}.manifest.json")["files"]) == files


def test_requests_per_file_are_bounded(bucket, platform):
    """Each reconciliation completes one file."""
    values = {f"layer.{i:02}": np.full(9, i, np.float32) for i in range(40)}
    for client in ("a", "b"):
        for name, body in checkpoint(values, files=40).items():
            bucket.put(f"{PREFIX}{client}/{name}", body)
    looks = Counter()
    bucket.store.before = lambda op, key: looks.update([key] if op == "stat" else [])
    assert go(bucket, platform).succeeded
    files = [key for key in keys_under(bucket, FOLDER + "model-") if key != INDEX]
    assert len(files) == 40
    assert max(looks[key] for key in files) < 8


def test_run_again(bucket, platform):
    fill(bucket)
    assert go(bucket, platform).succeeded
    assert go(bucket, platform, rerun=True).reason == "AlreadyCommitted"
    assert go(bucket, platform, "uid-2").reason == "AlreadyCommitted"
    kept = bucket.get(FILES[1])
    bucket.delete([FILES[1]])
    finished = go(bucket, platform, "uid-2")
    assert (finished.reason, FILES[1] in finished.message) == ("OutputExists", True)
    bucket.put(FILES[1], kept)
    assert go(bucket, platform, "uid-3").reason == "AlreadyCommitted"
    bucket.delete([INDEX])
    again = make_round(bucket, "uid-1", wait=False, spec=asked())
    again.prepare_rerun()
    assert run(again, platform).reason == "Succeeded"
    assert_right(bucket)


def test_existing_file_is_never_overwritten(bucket, platform):
    fill(bucket)
    bucket.put(FILES[2], b"somebody's")
    finished = go(bucket, platform)
    assert finished.reason == "OutputExists"
    assert FILES[2] in finished.message
    assert "spec.output.key" in finished.message
    assert bucket.get(FILES[2]) == b"somebody's"


def test_verify_detects_flipped_bit_in_file(bucket, platform):
    fill(bucket)
    assert go(bucket, platform).succeeded
    body = bytearray(bucket.get(FILES[0]))
    body[-1] ^= 1
    bucket.put(FILES[0], bytes(body))
    assert verify(bucket, bucket, INDEX).difference.tensor == "layer.weight"


@pytest.mark.parametrize("key", [*FILES, INDEX])
def test_lost_upload_starts_new_revision(bucket, platform, key):
    """The store drops it after all parts are uploaded. Completed files are replaced."""
    fill(bucket)
    complete, put_part, dropped = bucket.complete_upload, bucket.put_part, []

    def drop(where, upload):
        if where == key and not dropped:
            dropped.append(upload)
            bucket.abort_upload(key, upload)

    def completing(where, upload, etags):
        drop(where, upload)
        return complete(where, upload, etags)

    def putting(where, upload, number, body):
        drop(where, upload)
        return put_part(where, upload, number, body)

    bucket.complete_upload, bucket.put_part = completing, putting
    finished = go(bucket, platform, clock=Clock(step=1.0))
    assert finished.succeeded, finished
    assert dropped
    assert document(bucket, f"{INDEX}.manifest.json")["plan"]["revision"] == 2
    assert_right(bucket)
    assert not any(map(bucket.list_uploads, (*FILES, INDEX)))


def test_files_are_removed_if_index_key_is_taken(bucket, platform):
    """Another writer takes the key between the last file and the index."""
    fill(bucket)
    complete = bucket.complete_upload

    def completing(key, upload, etags):
        end = complete(key, upload, etags)
        if key == FILES[-1]:
            bucket.put(INDEX, b"somebody's")
        return end

    bucket.complete_upload = completing
    assert go(bucket, platform).reason == "OutputExists"
    assert not any(map(bucket.stat, FILES))
    assert bucket.get(INDEX) == b"somebody's"


class World:
    """A store with three updates of three files each."""

    def __init__(self):
        self.store = MemoryStore(min_part=MIN_PART)
        self.bucket = self.store.bucket("federation")
        self.bucket.put("base/config.json", b"{}")
        fill(self.bucket)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.store.close()

    def left(self):
        """Return the published keys, and the keys of uploads that still hold parts."""
        keys = [key for key in keys_under(self.bucket, FOLDER) if "/updates/" not in key]
        return keys, [
            key
            for key in (*FILES, INDEX)
            for upload in self.bucket.list_uploads(key)
            if self.bucket.list_parts(key, upload)
        ]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("moment", [soak("before"), "after"])
@sampled(7)
def test_crash_at_every_operation(moment, stride):
    """The crash points include copying the config."""
    wanted = spec(output={**OUTPUT_SPEC, "configFrom": "base/"})
    with World() as world, Process(world.store, spec=wanted) as process:
        process.run()
        assert process.finished.reason == "Succeeded"
        count = len(process.operations)
    assert count > 60
    for number in range(0, count, stride):
        with World() as world:
            with Process(world.store, at=(number, moment), spec=wanted) as first:
                first.run()
            if world.bucket.stat(INDEX) is not None:
                assert_right(world.bucket)  # a visible index implies complete files
            with Process(world.store, spec=wanted, rerun=True) as second:
                second.run()
                assert second.finished.succeeded, (number, first.operations[-1], second.finished)
            assert_right(world.bucket)
            stored = document(world.bucket, f"{INDEX}.manifest.json")
            asked_for = {(row["first_part"], row["last_part"]) for row in stored["attempts"]}
            assert asked_for <= {tuple(shard) for shard in stored["plan"]["shards"]}
            assert world.left() == (
                [f"{FOLDER}config.json", *FILES, INDEX, f"{INDEX}.manifest.json"],
                [],
            )


@pytest.mark.timeout(300)
@sampled(7)
def test_deletion_after_crash_completes_or_cleans_up(stride):
    with World() as world, Process(world.store, spec=asked()) as process:
        process.run()
        count = len(process.operations)
    ends = set()
    for number in range(0, count, stride):
        with World() as world:
            with Process(world.store, at=(number, "after"), spec=asked()) as first:
                first.run()
            with Process(world.store, prepare_rerun=False, spec=asked()) as second:
                finished = run(second.round, second.platform, intent=lambda: Intent.DELETE)
            ends.add(finished.succeeded)
            if finished.succeeded:
                assert_right(world.bucket)
            whole = [*FILES, INDEX, f"{INDEX}.manifest.json"]
            assert world.left() == (whole if finished.succeeded else [], [])
    assert ends == {True, False}


@pytest.mark.timeout(300)
@sampled(7)
def test_pause_at_every_operation(stride):
    """One of two processes pauses at each operation until the other has finished."""
    with World() as world, Process(world.store, spec=asked()) as process:
        process.run()
        count = len(process.operations)
    for number in range(0, count, stride):
        moment = "before" if number % 2 else "after"
        with (
            World() as world,
            Process(world.store, "uid-1", (number, moment), "pause", spec=asked()) as sleeper,
        ):
            thread = threading.Thread(target=sleeper.run)
            thread.start()
            while thread.is_alive() and not sleeper.paused.wait(0.01):
                pass
            with Process(world.store, spec=asked()) as other:
                other.run()
            sleeper.resume.set()
            thread.join(60)
            context = (number, process.operations[number], sleeper.finished, other.finished)
            assert sleeper.finished is not None, context
            assert sleeper.finished.succeeded, context
            assert other.finished.succeeded, context
            assert_right(world.bucket)
            assert world.left() == ([*FILES, INDEX, f"{INDEX}.manifest.json"], []), context
