"""Collection: accepted and rejected updates, their weights, and the store requests made."""

import io
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from support.memory_store import MemoryStore
from support.update_files import safetensors_file, tensors_of, update, with_header

from gradsharding._coordinator.planning.inputs.layout import merge_metadata
from gradsharding._coordinator.rounds.collection.collect import (
    Collector,
    CollectorLimits,
    Quorum,
    UpdateRules,
    quorum,
    select,
)
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding.errors.reason.rejection_code import NO_ROOM
from gradsharding.formats import FRONT_BYTES
from gradsharding.formats.names import is_candidate
from gradsharding_reducer.task import Extent

W = ("F32", 4, [2])
V = ("F32", 4, [3])


@pytest.fixture
def store():
    with MemoryStore() as store:
        store.requests = []
        store.after = lambda op, key: store.requests.append((op, key))
        yield store


@pytest.fixture
def bucket(store):
    return store.bucket("federation")


def npy(array):
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


def examples(count, **tensors):
    return update(metadata={"num_examples": str(count)}, **(tensors or {"w": W}))


def keys(items):
    return [getattr(item, "update", item).key for item in items]


def reasons(collected):
    return {rejection.key: rejection.reason for rejection in collected.rejected}


def assert_rejected(collected, patterns):
    """Assert that exactly these keys are rejected, each with a reason that matches its pattern."""
    found = reasons(collected)
    assert list(found) == sorted(patterns)
    for key, pattern in patterns.items():
        assert re.search(pattern, found[key]), (key, found[key])


def test_empty_prefix(bucket):
    assert Collector(bucket, "u/", "NumExamples").collect() == Collected(0, None, (), ())


def test_candidates_are_the_updates_under_the_prefix(bucket):
    for key in (
        "u/",
        "u/b.safetensors",
        "u/sub/c.safetensors",
        "v/d.safetensors",
        "u/notes.txt",
        "u/x.safetensors/",
    ):
        bucket.put(key, examples(3))
    collected = Collector(bucket, "u/", "NumExamples").collect()
    assert collected.found == 2
    assert keys(collected.accepted) == ["u/b.safetensors", "u/sub/c.safetensors"]
    assert [is_candidate(key) for key in ("u/", "u/a.npy", "u/a.npy.json")] == [False, True, False]


@pytest.mark.parametrize(
    ("name", "sharded"),
    [
        ("model-00001-of-00003.safetensors", True),
        ("c7/model-00003-of-00003.safetensors", True),
        ("model-1-of-2.safetensors", True),
        ("model_001_of_010.safetensors", True),
        ("MODEL-00001-OF-00003.SafeTensors", True),
        ("model-00001-of-00002.fp16.safetensors", True),
        ("model.fp16-00001-of-00002.safetensors", True),
        ("model-00000-of-00011.safetensors", True),
        ("model-00001-of-00000.safetensors", True),
        ("model.fp16.safetensors.index.json", True),
        ("model.safetensors.index.JSON", True),
        ("model-00001-of-00001.safetensors", False),
        ("model-1-of-1.safetensors", False),
        ("model.safetensors", False),
        ("two-of-3.safetensors", False),
        ("client-3of10.safetensors", False),
        ("a-00001-of-00003/model.safetensors", False),
        ("a-00001-of-00003.safetensors.npy", False),
    ],
)
def test_checkpoint_files_without_index_are_rejected(bucket, store, name, sharded):
    bucket.put(f"u/{name}", examples(1) if not name.endswith(".npy") else npy(np.ones(2, "f4")))
    collected = Collector(bucket, "u/", "Uniform").collect()
    assert is_candidate(f"u/{name}") is not sharded
    assert collected.found == 1
    assert keys(collected.accepted) == ([] if sharded else [f"u/{name}"])
    assert ("read_first" in dict(store.requests)) is not sharded
    if sharded:
        assert "model.safetensors.index.json" in reasons(collected)[f"u/{name}"]
        assert collected.rejected[0].etag == bucket.stat(f"u/{name}").etag


def test_checkpoint_files_do_not_vote(bucket):
    """Even a majority of first files is only part of a model."""
    for client in range(3):
        bucket.put(f"u/{client}-00001-of-00002.safetensors", examples(1, w=W))
    bucket.put("u/whole.safetensors", examples(1, w=W, v=V))
    collected = Collector(bucket, "u/", "Uniform").collect()
    assert keys(collected.accepted) == ["u/whole.safetensors"]
    assert (collected.found, len(collected.rejected)) == (4, 3)


def test_accepted_update_fields(store, bucket):
    store.versioned = True
    file = update(metadata={"num_examples": "7", "format": "pt", "gradsharding.x": "y"}, w=W, v=V)
    bucket.put("u/a.safetensors", file)
    collected = Collector(bucket, "u/", "NumExamples").collect()
    (accepted,) = collected.accepted
    info = bucket.stat("u/a.safetensors")
    data_start = len(file) - 20
    assert accepted.weight == accepted.update.num_examples == 7
    assert accepted.extents == (Extent(0, 20, 0, data_start),)
    assert (accepted.update.etag, accepted.update.version_id) == (info.etag, info.version_id)
    assert (accepted.update.size, accepted.update.last_modified) == (len(file), info.last_modified)
    assert info.version_id
    assert accepted.update.header.metadata == {"format": "pt"}
    assert [tensor.name for tensor in collected.layout.tensors] == ["w", "v"]


@pytest.mark.parametrize(
    ("in_file", "on_object", "reason"),
    [
        (
            "num-examples",
            None,
            "'num-examples'.*__metadata__.*num_examples",
        ),
        (
            "numExamples",
            "num_examples",
            "'numExamples'.*__metadata__.*num_examples",
        ),
        (
            None,
            "num_examples",
            "'num_examples'.*object metadata.*num-examples",
        ),
        (
            "examples",
            "n",
            "num_examples.*missing",
        ),
    ],
)
def test_misspelled_num_examples_is_reported(bucket, in_file, on_object, reason):
    metadata = {in_file: "5"} if in_file else None
    bucket.put(
        "u/a.safetensors", update(metadata=metadata, w=W), {on_object: "5"} if on_object else {}
    )
    rejected = reasons(Collector(bucket, "u/", "NumExamples").collect())
    assert re.search(reason, rejected["u/a.safetensors"])
    assert not reasons(Collector(bucket, "u/", "Uniform").collect())


def test_npy_weight_comes_from_object_metadata(bucket):
    bucket.put("u/a.npy", npy(np.ones((2, 3), "f4")), {"num-examples": "5"})
    bucket.put("u/b.npy", npy(np.ones((2, 3), "f4")))
    collected = Collector(bucket, "u/", "NumExamples").collect()
    assert [(accepted.update.key, accepted.weight) for accepted in collected.accepted] == [
        ("u/a.npy", 5)
    ]
    assert re.search("num_examples.*missing", reasons(collected)["u/b.npy"])
    assert collected.layout.to_json() == [["array", "F32", [2, 3]]]


@pytest.mark.parametrize(
    ("in_file", "on_object", "count", "reason"),
    [
        ("1", None, 1, ""),
        (None, "12", 12, ""),
        ("12", "12", 12, ""),
        ("12", "012", 12, ""),
        (None, "12.0", 12, ""),
        (str(2**53), None, 2**53, ""),
        ("12", "13", None, "conflict.*'12'.*'13'"),
        ("12", "x", None, "conflict.*'12'.*'x'"),
        (None, None, None, "missing"),
        *(
            (bad, None, None, "decimal integer")
            for bad in (
                "",
                "-1",
                "1.5",
                "1e3",
                " 1",
                "1_0",
                "٣",
                "nan",
                str(2**53 + 1),
                "9" * 5000,
            )
        ),
        ("0", "0", None, "sat the round out"),
    ],
)
def test_number_of_examples(bucket, in_file, on_object, count, reason):
    metadata = {} if in_file is None else {"num_examples": in_file}
    bucket.put(
        "u/a.safetensors",
        update(metadata=metadata, w=W),
        {} if on_object is None else {"num-examples": on_object},
    )
    collected = Collector(bucket, "u/", "NumExamples").collect()
    assert [accepted.weight for accepted in collected.accepted] == (
        [] if count is None else [count]
    )
    assert re.search(reason, reasons(collected).get("u/a.safetensors", ""))
    # A uniform mean needs no number; conflicting values are still rejected.
    uniform = Collector(bucket, "u/", "Uniform").collect()
    contradicts = reason.startswith("conflict")
    assert [accepted.weight for accepted in uniform.accepted] == ([] if contradicts else [1])
    assert [accepted.update.num_examples for accepted in uniform.accepted] == (
        [] if contradicts else [count]
    )


def test_too_many_examples(bucket):
    bucket.put("u/a.safetensors", examples(100))
    bucket.put("u/b.safetensors", examples(101))
    collected = Collector(bucket, "u/", "NumExamples", UpdateRules(max_num_examples=100)).collect()
    assert keys(collected.accepted) == ["u/a.safetensors"]
    assert_rejected(collected, {"u/b.safetensors": "101.*maxNumExamples.*100"})
    assert (
        len(
            Collector(bucket, "u/", "Uniform", UpdateRules(max_num_examples=100)).collect().accepted
        )
        == 2
    )


def test_update_with_invalid_weight_does_not_vote(bucket):
    for key in ("a", "b"):
        bucket.put(f"u/{key}.safetensors", examples(0, v=V))
    bucket.put("u/c.safetensors", examples(1, w=W))
    collected = Collector(bucket, "u/", "NumExamples").collect()
    assert keys(collected.accepted) == ["u/c.safetensors"]


def test_invalid_updates_are_rejected_with_reasons(bucket):
    sound, length = tensors_of(w=W, v=V)
    bad = {
        "missing": (update(w=W), "missing.*'v'"),
        "extra": (update(w=W, v=V, x=W), "unexpected.*'x'"),
        "shape": (update(w=W, v=("F32", 4, [3, 1])), r"shape.*'v'.*\[3, 1\].*\[3\]"),
        "dtype": (update(w=("I32", 4, [2]), v=V), "I32.*F32.*'w'"),
        "f8": (update(w=("F8_E4M3", 1, [2]), v=V), "F8_E4M3.*'w'"),
        "cut": (safetensors_file(sound, bytes(length - 1)), "truncated"),
        "json": (with_header("{"), "JSON"),
        "empty": (b"", r"\b0 bytes"),
        "short": (b"abc", r"\b3 bytes"),
    }
    for name, (file, _) in bad.items():
        bucket.put(f"u/{name}.safetensors", file)
    for i in (1, 2, 3, 4):
        bucket.put(f"u/good{i}.safetensors", safetensors_file(sound, bytes(length)))
    bucket.put("u/good5.safetensors", update(v=V, w=W))
    collected = Collector(bucket, "u/", "Uniform").collect()
    assert keys(collected.accepted) == [f"u/good{i}.safetensors" for i in (1, 2, 3, 4, 5)]
    assert [len(accepted.extents) for accepted in collected.accepted] == [1, 1, 1, 1, 2]
    assert_rejected(collected, {f"u/{name}.safetensors": row[1] for name, row in bad.items()})
    assert collected.found == len(bad) + 5


def test_keys_are_in_bytewise_order(bucket):
    names = ["u/Z.npy", "u/a.npy", "u/é.npy", "u/\uffff.npy", "u/\U0001f600.npy"]
    bucket.list = lambda prefix, most, listed_=bucket.list: reversed([*listed_(prefix, most)])
    for name in names:
        bucket.put(name, npy(np.ones(2)))
    assert keys(Collector(bucket, "u/", "Uniform").collect().accepted) == names


def test_only_headers_are_read(store, bucket):
    bucket.put("u/a.safetensors", update(w=("F32", 4, [1_000_000])))
    read, begin = [], bucket.read_first
    bucket.read_first = lambda key, length, etag: read.append(length) or begin(key, length, etag)
    assert len(Collector(bucket, "u/", "Uniform").collect().accepted) == 1
    assert read == [FRONT_BYTES]
    assert [op for op, _ in store.requests] == ["put", "list", "read_first"]


def test_a_long_header_is_read_whole(bucket):
    tensors = {f"layer{i}.weight": ("I8", 1, [1]) for i in range(3000)}
    bucket.put("u/a.safetensors", update(**tensors))
    (accepted,) = Collector(bucket, "u/", "Uniform").collect().accepted
    assert accepted.extents[0].offset > 2 * FRONT_BYTES
    assert accepted.extents[0].length == 3000


def test_a_header_over_the_limit_is_not_read(bucket):
    bucket.put("u/a.safetensors", update(metadata={"x": "y" * 1000}, w=W))
    size = bucket.stat("u/a.safetensors").size - 8
    assert (
        Collector(bucket, "u/", "Uniform", limits=CollectorLimits(header_limit=size))
        .collect()
        .accepted
    )
    collected = Collector(
        bucket, "u/", "Uniform", limits=CollectorLimits(header_limit=size - 1)
    ).collect()
    assert_rejected(collected, {"u/a.safetensors": f"{size}.*limit.*{size - 1}"})


def test_early_huge_layout_does_not_block_others(bucket):
    collector = Collector(bucket, "u/", "Uniform")
    collector._headers._max_tensors = 4
    bucket.put("u/a.safetensors", update(**dict.fromkeys("stuv", W)))
    assert keys(collector.collect().accepted) == ["u/a.safetensors"]
    for name in "bc":
        bucket.put(f"u/{name}.safetensors", update(w=W))
    for _ in range(2):
        collected = collector.collect()
        assert keys(collected.accepted) == ["u/b.safetensors", "u/c.safetensors"]
        assert reasons(collected) == {"u/a.safetensors": NO_ROOM}


def test_unchanged_objects_are_not_reread(store, bucket):
    bucket.put("u/a.safetensors", examples(1))
    bucket.put("u/bad.safetensors", b"abc")
    collector = Collector(bucket, "u/", "NumExamples")
    first = collector.collect()
    store.requests.clear()
    assert collector.collect() == first
    assert store.requests == [("list", "u/")]


def test_changed_objects_are_reread(store, bucket):
    clock = time.time()
    store.now = lambda: clock
    for key in ("etag", "time", "same", "gone", "fixed"):
        bucket.put(f"u/{key}.safetensors", b"bad" if key == "fixed" else examples(1))
    collector = Collector(bucket, "u/", "NumExamples")
    assert len(collector.collect().accepted) == 4
    bucket.put("u/etag.safetensors", examples(2))
    bucket.put("u/fixed.safetensors", examples(3))
    clock += 10
    bucket.put("u/time.safetensors", examples(1), {"num-examples": "4"})
    bucket.put("u/new.safetensors", examples(5))
    bucket.delete(["u/gone.safetensors"])
    store.requests.clear()
    collected = collector.collect()
    looked_at = {key for op, key in store.requests if op == "read_first"}
    assert looked_at == {f"u/{key}.safetensors" for key in ("etag", "fixed", "time", "new")}
    assert [accepted.weight for accepted in collected.accepted] == [2, 3, 5, 1]
    assert_rejected(collected, {"u/time.safetensors": "'1'.*'4'"})


def test_layout_follows_majority(bucket):
    collector = Collector(bucket, "u/", "Uniform")
    bucket.put("u/a.safetensors", update(w=W))
    assert keys(collector.collect().accepted) == ["u/a.safetensors"]
    bucket.put("u/b.safetensors", update(v=V))
    collected = collector.collect()
    assert (collected.found, collected.layout, collected.accepted) == (2, None, ())
    assert_rejected(
        collected,
        {"u/a.safetensors": "1 of 2", "u/b.safetensors": "1 of 2.*'u/a.safetensors'.*'w'.*'v'"},
    )
    assert [group.keys for group in collected.disagreement.groups] == [
        ("u/a.safetensors",),
        ("u/b.safetensors",),
    ]
    assert collector.collect() == collected
    bucket.put("u/c.safetensors", update(v=V))
    collected = collector.collect()
    assert keys(collected.accepted) == ["u/b.safetensors", "u/c.safetensors"]
    assert keys(collected.rejected) == ["u/a.safetensors"]
    assert collected.disagreement is None


def test_rejected_updates_cause_no_disagreement(bucket):
    bucket.put("u/a.safetensors", update(w=W))
    bucket.put("u/b.safetensors", b"abc")
    bucket.put("u/c-00001-of-00002.safetensors", update(v=V))
    assert keys(Collector(bucket, "u/", "Uniform").collect().accepted) == ["u/a.safetensors"]


@pytest.mark.parametrize("when", ["list", "read_first"])
@pytest.mark.parametrize("change", ["put", "delete"])
def test_object_changed_during_read_is_retried_next_listing(store, bucket, when, change):
    """It changes after the listing, or between the two reads of a long header."""
    long = update(**{f"layer{i}.weight": ("I8", 1, [1]) for i in range(3000)})
    bucket.put("u/a.safetensors", examples(1) if when == "list" else long)
    bucket.put("u/b.safetensors", examples(2))

    def interfere(op, key):
        if op == when and key in ("u/", "u/a.safetensors"):
            store.after = lambda op, key: None
            bucket.put("u/a.safetensors", examples(3)) if change == "put" else bucket.delete(
                ["u/a.safetensors"]
            )

    store.after = interfere
    collector = Collector(bucket, "u/", "NumExamples")
    collected = collector.collect()
    assert keys(collected.accepted) == ["u/b.safetensors"]
    assert_rejected(collected, {"u/a.safetensors": "changed"})
    after = collector.collect()
    assert after.rejected == ()
    assert [accepted.weight for accepted in after.accepted] == ([3, 2] if change == "put" else [2])


@pytest.mark.parametrize(
    "error", [StoreUnreachable("down"), StoreRefused("no right", "AccessDenied")]
)
@pytest.mark.parametrize("where", ["list", "read_first"])
def test_store_errors_propagate(store, bucket, error, where):
    for i in range(20):
        bucket.put(f"u/{i:02}.safetensors", examples(1))

    def fail(op, key):
        if op == where:
            raise error

    store.before = fail
    collector = Collector(bucket, "u/", "NumExamples")
    with pytest.raises(type(error)) as raised:
        collector.collect()
    assert raised.value is error
    store.before = lambda op, key: None
    assert len(collector.collect().accepted) == 20


def test_store_error_cancels_pending_reads(bucket):
    ending = threading.Event()
    others = []

    class Pool(ThreadPoolExecutor):
        def __exit__(self, *exception):
            ending.set()
            return super().__exit__(*exception)

    def begin(key, _length, _etag):
        if key == "u/000.safetensors":
            raise StoreUnreachable("down")
        others.append(key)
        assert ending.wait(30)

    for i in range(100):
        bucket.put(f"u/{i:03}.safetensors", examples(1))
    bucket.read_first = begin
    with pytest.raises(StoreUnreachable):
        Collector(
            bucket, "u/", "NumExamples", limits=CollectorLimits(workers=4, pool=Pool)
        ).collect()
    assert len(others) <= 4


def test_results_before_store_error_are_cached(store, bucket):
    for key in ("a", "b"):
        bucket.put(f"u/{key}.safetensors", examples(1))

    def fail(op, key):
        if (op, key) == ("read_first", "u/b.safetensors"):
            raise StoreUnreachable("down")

    store.before = fail
    collector = Collector(bucket, "u/", "NumExamples")
    with pytest.raises(StoreUnreachable):
        collector.collect()
    store.before = lambda op, key: None
    store.requests.clear()
    assert len(collector.collect().accepted) == 2
    assert ("read_first", "u/a.safetensors") not in store.requests


def test_workers_run_concurrently(store, bucket):
    for i in range(8):
        bucket.put(f"u/{i}.safetensors", examples(1))
    together = threading.Barrier(8, timeout=30)
    bucket.read_first = lambda *asked, begin=bucket.read_first: (
        together.wait() >= 0 and begin(*asked)
    )
    assert (
        len(
            Collector(bucket, "u/", "Uniform", limits=CollectorLimits(workers=8)).collect().accepted
        )
        == 8
    )


@pytest.mark.parametrize("budget", [1, 300_000, 2**30])
@pytest.mark.slow
def test_headers_in_flight_are_bounded(bucket, budget):
    """Long headers wait for the budget, and one that exceeds it is read alone."""
    file = update(**{f"layer{i}.weight": ("I8", 1, [1]) for i in range(2500)})
    header = len(file) - 2500
    for i in range(12):
        bucket.put(f"u/{i:02}.safetensors", file)
    lock = threading.Lock()
    now = peak = 0

    def read(key, start, length, etag, _version_id=None, read_=bucket.read):
        nonlocal now, peak
        with lock:
            now += length
            peak = max(peak, now)
        time.sleep(0.005)  # so that reads which are not held back do overlap
        body = read_(key, start, length, etag)
        with lock:
            now -= length
        return body

    bucket.read = read
    collected = Collector(
        bucket, "u/", "Uniform", limits=CollectorLimits(workers=12, header_bytes_in_flight=budget)
    ).collect()
    assert len(collected.accepted) == 12
    assert peak <= max(budget, header)
    assert budget < 2**30 or peak >= 2 * FRONT_BYTES


def test_equal_tensors_are_kept_once(bucket):
    """This also holds when metadata, and therefore header length, differs."""
    for i in range(5):
        bucket.put(f"u/{i}.safetensors", update(metadata={"client": "c" * 9**i}, w=W, v=V))
    collector = Collector(bucket, "u/", "Uniform")
    collected = collector.collect()
    assert len({id(accepted.update.header.tensors) for accepted in collected.accepted}) == 1
    assert len({accepted.extents[0].offset for accepted in collected.accepted}) == 5
    bucket.put("u/0.safetensors", update(x=W))
    assert len(collector._headers._shared) == 1
    collector.collect()
    assert len(collector._headers._shared) == 2
    bucket.delete([f"u/{i}.safetensors" for i in range(1, 5)])
    assert len(collector.collect().accepted) == 1
    assert [one.tensors[0].name for one in collector._headers._shared] == ["x"]


def test_metadata_of_accepted_updates_merges(bucket):
    for i in range(3):
        bucket.put(
            f"u/{i}.safetensors",
            update(metadata={"format": "pt", "num_examples": "4", "client": str(i)}, w=W),
        )
    bucket.put("u/bad.safetensors", update(metadata={"format": "other", "num_examples": "4"}, x=W))
    accepted = Collector(bucket, "u/", "NumExamples").collect().accepted
    assert merge_metadata([one.update.header for one in accepted]) == {"format": "pt"}


def test_rejects_updates_without_data(bucket):
    """An optimizer that partitions parameters can leave every tensor empty."""
    bucket.put("u/none.safetensors", update())
    bucket.put("u/partitioned.safetensors", update(w=("F32", 4, [0]), v=("F32", 4, [0])))
    collected = Collector(bucket, "u/", "Uniform").collect()
    assert (collected.layout, collected.accepted) == (None, ())
    assert all("no data" in rejected.reason for rejected in collected.rejected)
    assert len(collected.rejected) == 2


@pytest.mark.parametrize(
    ("accepted", "min_count", "max_count", "seconds_left", "verdict"),
    [
        (10, 8, 10, 100, Quorum.START),
        (12, 8, 10, 100, Quorum.START),
        (9, 8, 10, 0.1, Quorum.WAIT),
        (9, 8, 10, 0, Quorum.START),
        (8, 8, 10, -5, Quorum.START),
        (7, 8, 10, 0, Quorum.FAILED),
        (0, 1, None, 1, Quorum.WAIT),
        (10**6, 1, None, 1, Quorum.WAIT),
        (1, 1, None, 0, Quorum.START),
        (0, 1, None, 0, Quorum.FAILED),
        (10, 8, 10, -1, Quorum.START),
    ],
)
def test_quorum(accepted, min_count, max_count, seconds_left, verdict):
    assert quorum(accepted, min_count, max_count, seconds_left) is verdict


@pytest.mark.parametrize(("max_count", "taken"), [(None, 4), (5, 4), (4, 4), (3, 3), (1, 1)])
def test_max_count_selects_first_keys(bucket, max_count, taken):
    names = [f"u/{i}.safetensors" for i in range(4)]
    for name in reversed(names):
        bucket.put(name, examples(1))
    participants, surplus = select(Collector(bucket, "u/", "NumExamples").collect(), max_count)
    assert keys(participants) == names[:taken]
    assert keys(surplus) == names[taken:]


def test_rejection_has_listed_etag(bucket):
    for key, file in (
        ("bad", b"abc"),
        ("f4", update(**{"\x1b[31m": ("F4", 1, [1])})),
        ("good", update(w=W)),
        ("good2", update(w=W)),
        ("z", update(x=W)),
    ):
        bucket.put(f"u/{key}.safetensors", file)
    etags = {info.key: info.etag for info in bucket.list("u/")}
    collected = Collector(bucket, "u/", "Uniform").collect()
    assert all(row.etag == etags[row.key] for row in collected.rejected)
    assert_rejected(
        collected,
        {
            "u/bad.safetensors": r"\b3 bytes",
            "u/f4.safetensors": "F4.*" + re.escape(r"'\x1b[31m'"),
            "u/z.safetensors": "'w'.*'x'",
        },
    )
