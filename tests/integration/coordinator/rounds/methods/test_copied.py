"""Rounds with a base model and a tensor selection: unselected tensors are copied from the base."""

import dataclasses
import json
import time

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.processes import MIN_PART, Process
from support.round_kit import (
    MANY_PARTS,
    OUTPUT,
    PREFIX,
    SMALL,
    document,
    every_cut,
    keys_under,
    make_round,
    run,
    spec,
)
from support.server_step_rounds import BASE, STATE, asked, assert_nothing, loaded, put
from support.sweeps import soak

from gradsharding._shared.documents.manifest import Manifest
from gradsharding._tools.plans.preview import preview
from gradsharding._tools.verification.verify import verify
from gradsharding.cli.reports.report_page import page
from gradsharding.cli.ui.preview import rows
from gradsharding.errors import RoundFailed
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import Outcome

LAYOUT = {
    "bn.batches": ("I64", (5,)),
    "embed": ("BF16", (70, 33)),
    "conv.weight": ("F32", (120, 25)),
    "bn.mean": ("F32", (1300,)),
    "conv.bias": ("F32", (2100,)),
    "steps": ("I32", (11,)),
    "head.mask": ("BOOL", (41,)),
    "head.weight": ("BF16", (3000,)),
    "head.none": ("F32", (0,)),
    "last": ("F64", (700,)),
}
KEPT = ("bn.batches", "bn.mean", "head.mask", "head.weight", "head.none")
TENSORS = {"exclude": ["bn.*", "head.*"]}
NUMPY = {"F64": "<f8", "F32": "<f4", "BF16": "<u2", "I64": "<i8", "I32": "<i4", "BOOL": "u1"}


def fill(bucket, clients=3, content=None):
    """Upload a base whose copied tensors would be invalid in an update, and updates.

    Clients have other values for those tensors, or omit them.
    """
    random = np.random.default_rng(0)
    base = {}
    for name, (dtype, shape) in LAYOUT.items():
        array = random.integers(0, 1 << 14, shape)  # a small positive number in BF16, too
        base[name] = (dtype, array.astype(NUMPY[dtype]))
    base["bn.batches"][1][:] = 2**62 + 1
    base["bn.mean"][1][3:5] = np.nan, np.inf
    base["head.mask"][1][:] = 7
    base["head.weight"][1][:] = np.arange(3000) * 21
    put(bucket, BASE, base)
    for i in range(clients):
        update = {}
        for name, (dtype, array) in base.items():
            if name not in KEPT:
                update[name] = (
                    dtype,
                    array + random.integers(0, 99, array.shape).astype(array.dtype),
                )
            elif i % 3 == 0:
                update[name] = (dtype, np.full_like(array, 1))
            elif i % 3 == 1:
                update[name] = ("F32", np.full(17, np.nan, np.float32))
        order = list(update)
        if i == 1:
            order.reverse()
        put(bucket, f"{PREFIX}{i}.safetensors", update, order, 10 + i, content)
    return base


def go(bucket, platform, wanted, uid="uid-1", **options):
    return run(make_round(bucket, uid, wait=False, spec=wanted, **options), platform)


def clipped(method="FedAvg", **changes):
    own = {"method": method, "clipping": {"maxNorm": 500.0}, "base": {"key": BASE}}
    return spec(aggregation=own | changes.pop("aggregation", {}), **changes)


def assert_copied(bucket, key=OUTPUT):
    """Assert that the output has the base's tensors in order, with unselected ones unchanged."""
    before, after = loaded(bucket, BASE), loaded(bucket, key)
    assert list(after) == list(before)
    same = {name for name in before if before[name] == after[name]}
    assert same == set(KEPT)


def test_two_rounds_with_state_are_independent_of_partitioning(bucket, platform):
    fill(bucket)
    seen = set()
    for cut, changes, tuning in every_cut():
        base, state = BASE, None
        for number in (1, 2):
            key, after = f"out/{cut}-{number}.safetensors", f"{cut}-{number}"
            wanted = asked(
                "FedAdam",
                after,
                state,
                aggregation={"base": {"key": base}},
                updates_tensors=TENSORS,
                output_key=key,
                **changes,
            )
            finished = go(bucket, platform, wanted, f"uid-{after}", tuning=tuning)
            assert finished.succeeded, finished
            assert_copied(bucket, key)
            assert verify(bucket, bucket, key).difference is None
            base, state = key, f"state/{after}/"
        vectors = [loaded(bucket, one) for one in keys_under(bucket, state)]
        assert all(
            list(vector) == ["embed", "conv.weight", "conv.bias", "last"] for vector in vectors
        )
        seen.add(repr([loaded(bucket, base), *vectors]))
    assert len(seen) == 1


@pytest.mark.parametrize("content", ["Weights", "Deltas"])
def test_selected_tensors_are_unaffected_by_others(bucket, platform, content):
    """Compare with a round whose base and updates contain only the selected tensors."""
    base = fill(bucket, content=content)
    wanted = asked("FedYogi", updates_tensors=TENSORS, updates_content=content)
    assert go(bucket, platform, wanted).succeeded
    for key in (BASE, *keys_under(bucket, PREFIX)):
        less = {
            name: (dtype, np.frombuffer(body, NUMPY[dtype]).reshape(LAYOUT[name][1]))
            for name, (dtype, body) in loaded(bucket, key).items()
            if name not in KEPT
        }
        weight = 1 if key == BASE else 10 + int(key.removeprefix(PREFIX)[0])
        put(bucket, key, less, examples=weight, content=None if key == BASE else content)
    plain = asked("FedYogi", 2, updates_content=content, output_key="plain.safetensors")
    assert go(bucket, platform, plain, "uid-2").succeeded
    ours, theirs = loaded(bucket, OUTPUT), loaded(bucket, "plain.safetensors")
    assert {name: ours[name] for name in theirs} == theirs
    for name in ("momentum", "variance"):
        one, other = (loaded(bucket, f"state/{i}/{name}.safetensors") for i in (1, 2))
        assert one == other
    assert len(base) == len(ours) == len(theirs) + len(KEPT)


def test_selecting_everything_changes_no_bits(bucket, platform):
    base = fill(bucket)
    good = {name: row for name, row in base.items() if name not in KEPT}
    put(bucket, BASE, good)
    for i in range(3):
        put(bucket, f"{PREFIX}{i}.safetensors", good, examples=10 + i)
    for number, changes in enumerate(({}, {"updates_tensors": {"include": ["*"]}}), start=1):
        wanted = asked("FedAdam", number, output_key=f"{number}.safetensors", **changes)
        assert go(bucket, platform, wanted, f"uid-{number}").succeeded
    assert loaded(bucket, "1.safetensors") == loaded(bucket, "2.safetensors")
    assert "copied" not in document(bucket, "2.safetensors.manifest.json")


def test_norms_cover_only_selected_tensors(bucket, platform):
    fill(bucket)
    seen = set()
    for cut, changes, tuning in every_cut():
        key = f"{cut}.safetensors"
        wanted = clipped(updates_tensors=TENSORS, output_key=key, **changes)
        assert go(bucket, platform, wanted, cut, tuning=tuning).succeeded
        assert verify(bucket, bucket, key).difference is None
        assert_copied(bucket, key)
        seen.add(repr(loaded(bucket, key)))
    assert len(seen) == 1
    stored = document(bucket, key + ".manifest.json")
    before = loaded(bucket, BASE)
    for row in stored["participants"]:
        mine = loaded(bucket, row["key"])
        squares = 0.0
        for name in ("conv.weight", "conv.bias", "last", "embed"):
            pair = [np.frombuffer(one[name][1], NUMPY[one[name][0]]) for one in (mine, before)]
            if name == "embed":
                pair = [(bits.astype(np.uint32) << 16).view(np.float32) for bits in pair]
            squares += ((pair[0].astype(np.float64) - pair[1]) ** 2).sum()
        assert row["norm"] == pytest.approx(squares**0.5, rel=1e-12)
        assert row["factor"] < 1


def test_krum_uses_only_selected_tensors(bucket, platform):
    fill(bucket, 6)
    wanted = clipped(
        "MultiKrum",
        aggregation={"byzantine": 1, "keep": 3},
        updates_minCount=5,
        updates_maxCount=20,
        updates_tensors=TENSORS,
    )
    assert go(bucket, platform, wanted).succeeded
    assert_copied(bucket)
    assert len(document(bucket)["unchosen"]) == 3
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_plan_and_manifest_report_copied_and_read_bytes(bucket, platform):
    fill(bucket)
    asks = (
        asked("FedAdam", updates_tensors=TENSORS),
        clipped(updates_tensors=TENSORS, output_key="clipped.safetensors"),
    )
    for number, wanted in enumerate(asks):
        found = preview(wanted, bucket, bucket, tuning=SMALL)
        finished = go(bucket, platform, wanted, f"uid-{number}", tuning=SMALL)
        assert finished.succeeded
        size = 5 * 8 + 1300 * 4 + 41 + 3000 * 2
        assert found["copied"] == finished.document["copied"] == {"tensors": 5, "bytes": size}
        assert found["bytes_to_read"] == sum(a["bytes_read"] for a in finished.document["attempts"])
        shown = dict(rows(found))["copied"]
        assert "5 tensors" in shown
        assert "11.3 kB" in shown
        assert shown in page(Manifest(finished.document), OUTPUT)


@pytest.mark.parametrize(
    ("method", "patterns", "reason", "keyword"),
    [
        ("FedAdam", {"include": ["nobody"]}, "BaseUnusable", "no tensor"),
        ("FedAdam", {"include": ["head.none"]}, "BaseUnusable", "empty"),
        ("FedAdam", {"include": ["steps"]}, "MethodRefusesDtype", "floating-point"),
    ],
)
def test_rejects_patterns_that_select_nothing_usable(
    bucket, platform, method, patterns, reason, keyword
):
    fill(bucket)
    finished = go(bucket, platform, asked(method, updates_tensors=patterns))
    assert finished.reason == reason, finished
    assert "spec.updates.tensors" in finished.message
    assert keyword in finished.message
    assert_nothing(bucket)


def test_an_update_without_a_selected_tensor_is_rejected(bucket, platform):
    fill(bucket, 4)
    short = {"conv.bias": ("F32", np.zeros(2100, np.float32))}
    put(bucket, f"{PREFIX}3.safetensors", short)
    assert go(bucket, platform, asked("FedAvgM", updates_tensors=TENSORS)).succeeded
    (row,) = document(bucket)["rejected"]
    assert row["key"] == f"{PREFIX}3.safetensors"
    assert "'conv.weight'" in row["reason"]
    assert "head" not in row["reason"]


@pytest.mark.parametrize("name", ["bn.batches", "head.weight", "conv.bias"])
def test_verify_detects_flipped_bit_in_copied_or_selected_tensor(bucket, platform, name):
    fill(bucket)
    assert go(bucket, platform, clipped(updates_tensors=TENSORS)).succeeded
    body = bytearray(bucket.get(OUTPUT))
    length = 8 + int.from_bytes(body[:8], "little")
    body[length + json.loads(body[8:length])[name]["data_offsets"][1] - 1] ^= 1
    bucket.put(OUTPUT, bytes(body))
    found = verify(bucket, bucket, OUTPUT).difference
    assert found is not None
    assert (found.tensor, found.position) == (name, (LAYOUT[name][1][0] - 1,))


@pytest.mark.parametrize("change", [{"tensors": {"exclude": ["*"]}}, {"clipping": None}])
def test_verify_rejects_manifest_with_impossible_copy(bucket, platform, change):
    fill(bucket)
    assert go(bucket, platform, clipped(updates_tensors=TENSORS)).succeeded
    bucket.put(OUTPUT + ".manifest.json", json.dumps(document(bucket) | change).encode())
    with pytest.raises(RoundFailed) as caught:
        verify(bucket, bucket, OUTPUT)
    assert caught.value.reason == "ManifestUnreadable"


@pytest.mark.timeout(300)
@pytest.mark.parametrize("stride", [15, soak(3)])
def test_crash_recovery_gives_same_model(stride):
    wanted = asked("FedAvgM", updates_tensors=TENSORS)

    def through(at=None):
        with MemoryStore(min_part=MIN_PART) as store:
            bucket = store.bucket("federation")
            fill(bucket)
            with Process(store, at=at, spec=wanted) as first:
                first.run()
            with Process(store, spec=wanted, rerun=True) as second:
                second.run()
                assert second.finished.succeeded, (at, first.operations[-1], second.finished)
            assert_copied(bucket)
            assert bucket.list_uploads(OUTPUT) == []
            outputs = [loaded(bucket, one) for one in (OUTPUT, STATE + "momentum.safetensors")]
            return outputs, len(first.operations)

    expected, count = through()
    for number in range(0, count, stride):
        for moment in ("before", "after"):
            assert through((number, moment))[0] == expected


def test_copied_parts_do_not_skew_time_estimate(bucket):
    """A copied part reads only one object. A part that starts too late wastes its reads."""
    random = np.random.default_rng(0)
    frozen = random.standard_normal(8192, np.float32)
    put(bucket, BASE, {"a.frozen": ("F32", frozen), "b.head": ("F32", frozen[:512])})
    for i in range(3):
        put(bucket, f"{PREFIX}{i}.safetensors", {"b.head": ("F32", frozen[i : 512 + i])}, None, 10)
    answers = []

    def slowly(task, number):
        if task.measure is None and not answers:
            hurried = dataclasses.replace(task, budget_seconds=2.0)
            allowed = AllowedOrigins((bucket.origin,))
            answers.append(reduce(hurried, allowed, progress=lambda _read: time.sleep(0.2)))
            return answers[0]
        return None

    wanted = clipped(updates_tensors={"exclude": ["a.*"]}, function_shards=1)
    assert go(bucket, InlinePlatform(bucket.origin, slowly), wanted, tuning=MANY_PARTS).succeeded
    assert answers[0].outcome is Outcome.PARTIAL
    assert verify(bucket, bucket, OUTPUT).difference is None
