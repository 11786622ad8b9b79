"""Rounds of methods that measure pairwise distances, then combine selected updates."""

import dataclasses
import json

import numpy as np
import pytest
import safetensors.numpy
from support.choosing_rounds import METHODS, NAMES, WEIGHTS, aggregated, fill
from support.inline_platform import InlinePlatform
from support.round_kit import (
    OUTPUT,
    PREFIX,
    SMALL,
    assert_mean,
    document,
    every_cut,
    keys_under,
    make_round,
    output_tensors,
    run,
    spec,
    upload,
)
from support.soak_cases import soak_except
from support.sweeps import crossed

from gradsharding._coordinator.platforms.base import FunctionFailed, TimedOut
from gradsharding._coordinator.rounds.state.outcome import Decision, Verdict
from gradsharding._tools.verification import reference
from gradsharding._tools.verification.verify import verify
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import BadKind, BadValue, Outcome, PartResult, ReduceResult

DELTAS = {"updates_content": "Deltas"}


def names_in(rows):
    return "".join(row["key"].removeprefix(PREFIX)[0] for row in rows)


def data_section(body):
    return body[8 + int.from_bytes(body[:8], "little") :]


def test_krum_outputs_one_update_unchanged(bucket, platform):
    updates = fill(bucket)
    finished = run(make_round(bucket, spec=aggregated("Krum"), tuning=SMALL, wait=False), platform)
    assert finished.succeeded
    found = document(bucket)
    (chosen,) = names_in(found["participants"])
    assert chosen in "abdeghij"
    assert_mean(bucket, [(updates[NAMES.index(chosen)], 1)])
    assert len(found["unchosen"]) == 9
    scores = {row["key"]: row["score"] for row in [*found["participants"], *found["unchosen"]]}
    assert min(scores, key=scores.get) == PREFIX + chosen + ".safetensors"
    assert sorted(sorted(scores, key=scores.get)[-3:]) == [
        PREFIX + name + ".safetensors" for name in "cfh"
    ]


def test_multikrum_averages_closest_updates(bucket, platform):
    updates = fill(bucket)
    assert run(
        make_round(bucket, spec=aggregated("MultiKrum"), tuning=SMALL, wait=False), platform
    ).succeeded
    chosen = names_in(document(bucket)["participants"])
    assert len(chosen) == 5
    assert not set(chosen) & set("cfh")
    assert_mean(bucket, [(updates[NAMES.index(c)], WEIGHTS[NAMES.index(c)]) for c in chosen])
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_bulyan_selects_updates_then_values(bucket, platform):
    updates = fill(bucket, attackers=(2,))
    assert run(
        make_round(bucket, spec=aggregated("Bulyan"), tuning=SMALL, wait=False), platform
    ).succeeded
    chosen = names_in(document(bucket)["participants"])
    assert len(chosen) == 8
    assert "c" not in chosen
    kept = [updates[NAMES.index(c)] for c in chosen]
    for name, got in output_tensors(bucket).items():
        dtype = {"f": "F32", "i": "I64"}[got.dtype.kind]
        wanted = reference.around_median(dtype, [one[name].tobytes() for one in kept], [1] * 8, 1)
        assert got.tobytes() == wanted, name
    assert verify(bucket, bucket, OUTPUT).difference is None


@pytest.mark.parametrize("name", soak_except(METHODS, "MultiKrum"))
def test_bits_are_independent_of_partitioning(bucket, platform, name):
    fill(bucket)
    found = set()
    for cut, changes, tuning in every_cut():
        key = f"round/{cut}.safetensors"
        wanted = aggregated(name, output_key=key, **changes)
        assert run(
            make_round(bucket, uid=f"u{cut}", spec=wanted, tuning=tuning, wait=False), platform
        ).succeeded
        manifest = document(bucket, key + ".manifest.json")
        scores = [row["score"] for row in [*manifest["participants"], *manifest["unchosen"]]]
        found.add((data_section(bucket.get(key)), json.dumps(scores)))
    assert len(found) == 1


def test_manifest_records_both_revisions(bucket, platform):
    fill(bucket)
    finished = run(
        make_round(bucket, spec=aggregated("MultiKrum"), tuning=SMALL, wait=False), platform
    )
    found = document(bucket)
    assert {attempt["revision"] for attempt in found["attempts"]} == {1, 2}
    assert found["plan"]["revision"] == 2
    size = sum(values.nbytes for values in output_tensors(bucket).values())
    assert found["bytes_read"] == size * (10 + 5)
    assert keys_under(bucket, OUTPUT) == [OUTPUT, OUTPUT + ".manifest.json"]
    assert finished.document["plan"]["revision"] == 2


def test_failed_measuring_invocation_is_retried(bucket):
    fill(bucket)

    def script(task, number):
        if number in (1, 4):
            raise FunctionFailed("killed")
        if number == 2:
            raise TimedOut("late")
        return

    platform = InlinePlatform(bucket.origin, script)
    assert run(
        make_round(bucket, spec=aggregated("Krum"), tuning=SMALL, wait=False), platform
    ).succeeded
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_excluding_nan_update_keeps_other_distances(bucket, platform):
    updates = fill(bucket)
    updates[0]["layer.weight"].flat[12_345] = np.nan
    upload(bucket, "a.safetensors", updates[0], 10)
    assert run(
        make_round(bucket, spec=aggregated("MultiKrum"), tuning=SMALL, wait=False), platform
    ).succeeded
    found = document(bucket)
    assert found["plan"]["revision"] == 2  # it was measured once
    assert names_in(found["excluded"]) == "a"
    assert "not finite" in found["excluded"][0]["reason"]
    assert not set(names_in(found["participants"])) & set("acfh")
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_reselects_when_selected_update_is_deleted(bucket):
    fill(bucket)
    gone = []

    def script(task, number):
        if task.measure is None and not gone:
            url = task.sources[0].objects[0].url
            key = url.split("?")[0].split("/federation/")[1]
            bucket.delete([key])
            gone.append(key.removeprefix(PREFIX)[0])
        return

    platform = InlinePlatform(bucket.origin, script)
    assert run(
        make_round(bucket, spec=aggregated("MultiKrum"), tuning=SMALL, wait=False), platform
    ).succeeded
    found = document(bucket)
    assert found["plan"]["revision"] == 3
    assert names_in(found["excluded"]) == gone[0]
    assert len(found["participants"]) == 5
    assert sum(task.measure is not None for task in platform.tasks) == 2  # once for each shard
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_remeasures_when_update_is_deleted_while_measuring(bucket):
    fill(bucket)

    def script(task, number):
        if number == 1:
            bucket.delete([PREFIX + "d.safetensors"])
        return

    platform = InlinePlatform(bucket.origin, script)
    assert run(
        make_round(bucket, spec=aggregated("MultiKrum"), tuning=SMALL, wait=False), platform
    ).succeeded
    found = document(bucket)
    assert names_in(found["excluded"]) == "d"
    assert found["plan"]["revision"] == 3
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_fails_when_too_few_updates_remain(bucket, platform):
    updates = fill(bucket)
    for i in (0, 1):
        updates[i]["layer.bias"][0] = np.inf
        upload(bucket, f"{NAMES[i]}.safetensors", updates[i])
    finished = run(make_round(bucket, spec=aggregated("Krum"), tuning=SMALL, wait=False), platform)
    assert finished.reason is Reason.QUORUM_NOT_MET
    assert keys_under(bucket, OUTPUT + ".round") != []  # the Failed outcome remains


def test_shared_infinities_add_no_distance(bucket, platform):
    updates = fill(bucket)
    for i, values in enumerate(updates):
        values["layer.weight"].flat[7] = -np.inf
        upload(bucket, f"{NAMES[i]}.safetensors", values, WEIGHTS[i])
    assert run(
        make_round(bucket, spec=aggregated("MultiKrum"), tuning=SMALL, wait=False), platform
    ).succeeded
    assert output_tensors(bucket)["layer.weight"].flat[7] == -np.inf
    assert not set(names_in(document(bucket)["participants"])) & set("cfh")
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_excludes_value_too_large_to_square(bucket, platform):
    random = np.random.default_rng(3)
    for i in range(10):
        values = random.standard_normal(5000)
        if i == 4:
            values[4321] = 1e200
        body = safetensors.numpy.save({"w": values}, metadata={"num_examples": "1"})
        bucket.put(f"{PREFIX}{NAMES[i]}.safetensors", body)
    assert run(
        make_round(bucket, spec=aggregated("MultiKrum"), tuning=SMALL, wait=False), platform
    ).succeeded
    (row,) = document(bucket)["excluded"]
    assert row["key"] == PREFIX + "e.safetensors"
    assert "2^480" in row["reason"]
    assert f"byte {4321 * 8}" in row["reason"]


@pytest.mark.parametrize("role", ["participants", "unchosen"])
def test_verify_rejects_altered_score(bucket, platform, role):
    fill(bucket)
    run(make_round(bucket, spec=aggregated("Krum"), tuning=SMALL, wait=False), platform)
    assert verify(bucket, bucket, OUTPUT).difference is None
    found = document(bucket)
    row = found[role][0]
    row["score"] *= 1.0000001
    bucket.put(OUTPUT + ".manifest.json", json.dumps(found).encode())
    with pytest.raises(RoundFailed, match=f"score.*{row['key']}"):
        verify(bucket, bucket, OUTPUT)


@pytest.mark.parametrize("name", METHODS)
def test_verify_reports_progress_while_measuring(bucket, platform, name):
    """It reads ten updates for the distances, then the selected updates and the output."""
    fill(bucket)
    run(make_round(bucket, spec=aggregated(name), tuning=SMALL, wait=False), platform)
    reported = []
    found = verify(bucket, bucket, OUTPUT, lambda *of: reported.append(of), block_elements=4096)
    size = len(data_section(bucket.get(OUTPUT)))
    total = size * (10 + len(document(bucket)["participants"]) + 1)
    assert {of for _, of in reported} == {total}
    assert reported[-1][0] == found.bytes_read == total
    read = [now for now, _ in reported]
    assert read == sorted(set(read))
    assert sum(now <= 10 * size for now in read) > 50


def test_verify_rejects_altered_selection(bucket, platform):
    fill(bucket)
    run(make_round(bucket, spec=aggregated("Krum"), tuning=SMALL, wait=False), platform)
    found = document(bucket)
    found["participants"], found["unchosen"][0] = [found["unchosen"][0]], found["participants"][0]
    found["participants"][0]["weight"] = found["unchosen"][0]["weight"]
    found["unchosen"][0]["reason"] = found["participants"][0].pop("reason")
    bucket.put(OUTPUT + ".manifest.json", json.dumps(found).encode())
    with pytest.raises(RoundFailed, match=r"participants.*Krum"):
        verify(bucket, bucket, OUTPUT)


def test_rerun_is_already_committed(bucket, platform):
    fill(bucket)
    assert run(
        make_round(bucket, spec=aggregated("Krum"), tuning=SMALL, wait=False), platform
    ).succeeded
    again = run(
        make_round(bucket, uid="uid-2", spec=aggregated("Krum"), tuning=SMALL, wait=False), platform
    )
    assert again.reason is Reason.ALREADY_COMMITTED


def test_selected_weights_are_capped(bucket, platform):
    fill(bucket)
    changed = dict(METHODS["MultiKrum"], maxWeightShare=0.25)
    capped = dataclasses.replace(
        aggregated("MultiKrum"),
        aggregation=spec(aggregation=changed, updates_minCount=9, updates_maxCount=20).aggregation,
    )
    assert run(make_round(bucket, spec=capped, tuning=SMALL, wait=False), platform).succeeded
    weights = [row["weight"] for row in document(bucket)["participants"]]
    assert max(weights) <= 0.25 * sum(weights)
    assert verify(bucket, bucket, OUTPUT).difference is None


@crossed(method=["Krum", "FedAvg"], one=[(-1.0,), (1e308, 1e308), (1e305,)])
def test_record_with_impossible_sums_is_remeasured(bucket, one, method):
    """Anyone with write access can store a record, which must not stop the round."""
    fill(bucket)

    def script(task, number):
        if task.measure is None or number > 1:
            return None
        sums = tuple(one for _ in range(45 if method == "Krum" else 10))
        parts = tuple(PartResult(0, part.number, 0, None, None, sums) for part in task.parts)
        forged = ReduceResult(
            task.round, task.revision, task.shard, task.plan, Outcome.DONE, parts=parts
        )
        key = task.record_url.split("?")[0].split("/federation/")[1]
        bucket.put(key, forged.to_json())
        return forged

    platform = InlinePlatform(bucket.origin, script)
    clipped = {"method": "FedAvg", "clipping": {"maxNorm": 5.0}}
    wanted = aggregated("Krum") if method == "Krum" else spec(aggregation=clipped, **DELTAS)
    assert run(make_round(bucket, spec=wanted, tuning=SMALL, wait=False), platform).succeeded
    assert sum(task.measure is not None for task in platform.tasks) == 3
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_record_with_offset_beyond_model_counts_as_missing(bucket):
    fill(bucket)

    def script(task, number):
        if number > 1:
            return None
        forged = ReduceResult(
            task.round,
            task.revision,
            task.shard,
            task.plan,
            Outcome.BAD_VALUES,
            parts=tuple(
                PartResult(0, part.number, 0, None, None, ((0.0,),) * 45) for part in task.parts
            ),
            bad=(BadValue(0, 1 << 50, BadKind.NON_FINITE),),
        )
        bucket.put(task.record_url.split("?")[0].split("/federation/")[1], forged.to_json())
        return forged

    platform = InlinePlatform(bucket.origin, script)
    assert run(
        make_round(bucket, spec=aggregated("Krum"), tuning=SMALL, wait=False), platform
    ).succeeded
    assert document(bucket)["excluded"] == []
    assert verify(bucket, bucket, OUTPUT).difference is None


@pytest.mark.parametrize("measured", [(1.0,), (-1.0,) * 45, (1e308,) * 45])
def test_outcome_with_invalid_measurements_fails_round(bucket, measured):
    fill(bucket)
    round_ = make_round(bucket, spec=aggregated("Krum"), tuning=SMALL, wait=False)

    def script(task, number):
        if number == 1:
            decision = Decision(Verdict.NEXT, 1, measured=measured)
            bucket.put(round_.context.keys.outcome(1), decision.to_json({}))

    finished = run(round_, InlinePlatform(bucket.origin, script))
    assert finished.reason is Reason.INCOMPATIBLE_RELEASE
    assert "measurements" in finished.message
