"""Rounds that commit a residual and a patch together with the model."""

import numpy as np
import pytest
from support.encoded_updates import decoded, encoded_update
from support.inline_platform import InlinePlatform
from support.patch_kit import (
    BASE,
    PATCH,
    STATE,
    assert_committed,
    assert_no_outputs,
    data_of,
    fill,
    model,
    output_keys,
    patch_spec,
)
from support.round_kit import (
    OUTPUT,
    PREFIX,
    Clock,
    document,
    every_cut,
    make_round,
    output_tensors,
    run,
)
from support.sweeps import soak

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.base import OutOfMemory
from gradsharding._coordinator.rounds.results import failed_digests

RESIDUAL = STATE + "residual.safetensors"
CLIPPED = {"clipping": {"maxNorm": 1.0}}
UNIFORM = {"weighting": "Uniform"}


def finish(bucket, wanted, uid="uid-1", script=None, **options):
    round_ = make_round(bucket, uid, Clock(step=1.0), wait=False, spec=wanted, **options)
    round_.prepare_rerun()
    return run(round_, InlinePlatform(bucket.origin, script))


@pytest.mark.parametrize("patch", ["Int8", "Int4"])
def test_chained_rounds_carry_the_residual(bucket, patch):
    encodings = ("int8", "int4", None)
    fill(bucket, encodings)
    deltas = [decoded(model(n + 1, 0.01)["layer.weight"], e) for n, e in enumerate(encodings)]
    mean, before, residual = sum(deltas) / 3, {"base": {"key": BASE}}, 0.0
    for number in (1, 2):
        key, state = f"models/{number}.safetensors", f"state/{number}/"
        wanted = patch_spec("FedAvg", patch, before, output_key=key, output_statePrefix=state)
        assert finish(bucket, wanted, f"uid-{number}").succeeded
        assert_committed(bucket, wanted)
        base = output_tensors(bucket, before["base"]["key"])["layer.weight"].astype("f8")
        step = mean + residual
        new = (base + decoded(step, patch.lower())).astype("f4")
        residual = (step - (new - base)).astype("f4")
        assert output_tensors(bucket, key)["layer.weight"].tobytes() == new.tobytes()
        written = output_tensors(bucket, state + "residual.safetensors")
        assert written["layer.weight"].tobytes() == residual.tobytes()
        before = {"base": {"key": key}, "state": {"prefix": state}}
    stored = document(bucket, key + ".manifest.json")
    assert stored["patch"]["encoding"] == patch.lower()
    assert list(stored["state_before"]) == ["residual"]
    assert [row.get("bytes") for row in stored["participants"]] == [
        59 * 260 + 48,
        59 * 132 + 48,
        None,
    ]


@pytest.mark.parametrize(
    ("method", "aggregation"),
    [("FedAvg", {}), ("FedAvg", {"clipping": {"maxNorm": 100.0}}), ("FedMedian", UNIFORM)],
)
def test_collapsed_variance_is_not_negative(bucket, method, aggregation):
    """The first round's rounding error must not be added to a variance that falls to zero."""
    name, before = "norm.running_var", {"base": {"key": BASE}}
    bucket.put(BASE, encoded_update({name: np.ones(64, "f2")}, metadata={}))
    for number, target in enumerate([np.random.default_rng(0).random(64, "f4"), 0], 1):
        delta = target - output_tensors(bucket, before["base"]["key"])[name].astype("f4")
        for client in range(3):
            bucket.put(f"{PREFIX}{client}.safetensors", encoded_update({name: delta}))
        key, state = f"models/{number}.safetensors", f"state/{number}/"
        options = {"output_key": key, "output_statePrefix": state}
        wanted = patch_spec(method, "Int8", aggregation | before, **options)
        assert finish(bucket, wanted, f"uid-{number}").succeeded
        before = {"base": {"key": key}, "state": {"prefix": state}}
    assert output_tensors(bucket, key)[name].tolist() == [0] * 64


@pytest.mark.parametrize(
    ("method", "patch", "aggregation"),
    [
        ("FedAdam", "Int4", CLIPPED),
        soak("FedMedian", "Int8", {"weighting": "Uniform"}),
        soak("MultiKrum", "Int4", {"keep": 2}),
    ],
)
def test_bits_do_not_depend_on_the_partitioning(bucket, method, patch, aggregation):
    fill(bucket, rows=401)
    results, counts = [], set()
    for name, changes, tuning in every_cut():
        changes |= {"output_key": f"{name}.safetensors", "output_statePrefix": f"{name}/"}
        wanted = patch_spec(method, patch, aggregation, **changes)
        finished = finish(bucket, wanted, name, tuning=tuning)
        assert finished.succeeded, finished
        assert_committed(bucket, wanted)
        results.append(data_of(bucket, wanted))
        counts.add(finished.document["plan"]["parts"])
    assert len(counts) > 2
    assert all(result == results[0] for result in results)


def test_patch_omits_unselected_tensors(bucket):
    bucket.put(BASE, encoded_update({"frozen": np.ones(9001, "f4"), **model(0)}, metadata={}))
    for number in range(2):
        body = encoded_update(model(number + 1, 0.01), {"layer.weight": "int4"})
        bucket.put(f"{PREFIX}{number}.safetensors", body)
    wanted = patch_spec(updates_tensors={"exclude": ["frozen"]})
    assert finish(bucket, wanted).succeeded
    assert_committed(bucket, wanted)
    assert output_tensors(bucket, PATCH).keys() == model(0).keys()


def test_optimizer_state_without_residual_starts_it_at_zero(bucket):
    fill(bucket)
    assert finish(bucket, patch_spec("FedAdam", None)).succeeded
    results = []
    for name in ("missing", "zeros"):
        changes = {"output_key": f"{name}.safetensors", "output_statePrefix": f"{name}/"}
        wanted = patch_spec("FedAdam", "Int8", {"state": {"prefix": STATE}}, **changes)
        assert finish(bucket, wanted, name).succeeded
        results.append(data_of(bucket, wanted))
        zeros = {key: 0 * values for key, values in model(0).items() if key != "steps"}
        bucket.put(RESIDUAL, encoded_update(zeros, metadata={}))
    assert results[0] == results[1]


@pytest.mark.parametrize("method", ["FedAvg", "FedAdam"])
def test_deleted_residual_is_unusable(bucket, method):
    fill(bucket)
    assert finish(bucket, patch_spec(method)).succeeded
    bucket.delete([RESIDUAL])
    previous = {"base": {"key": OUTPUT}, "state": {"prefix": STATE}}
    changes = {"output_key": "next.safetensors", "output_statePrefix": "next/"}
    finished = finish(bucket, patch_spec(method, "Int8", previous, **changes), "next")
    assert finished.reason == "StateUnusable"
    assert RESIDUAL in finished.message


def test_state_prefix_without_any_vector_is_unusable(bucket):
    fill(bucket)
    finished = finish(bucket, patch_spec(aggregation={"state": {"prefix": "typo/"}}))
    assert finished.reason == "StateUnusable"
    assert "typo/residual.safetensors" in finished.message


@pytest.mark.parametrize("moment", ["before planning", "while reducing"])
@pytest.mark.parametrize(("key", "field"), [(PATCH, "key"), (RESIDUAL, "statePrefix")])
def test_foreign_object_is_never_overwritten(bucket, key, field, moment):
    fill(bucket)
    if moment == "before planning":
        bucket.put(key, b"foreign")
    wanted = patch_spec()
    finished = finish(bucket, wanted, script=lambda *_: bucket.put(key, b"foreign"))
    assert finished.reason == "OutputExists"
    assert key in finished.message
    assert finished.message.endswith(f"spec.output.{field}")
    assert bucket.get(key) == b"foreign"
    assert_no_outputs(bucket, wanted, but=[key])


def test_patch_is_removed_if_output_key_is_taken(bucket):
    fill(bucket)
    complete = bucket.complete_upload

    def completing(key, upload, etags):
        if key == OUTPUT:
            assert bucket.stat(PATCH) is not None
            bucket.put(OUTPUT, b"foreign")
        return complete(key, upload, etags)

    bucket.complete_upload = completing
    assert finish(bucket, patch_spec()).reason == "OutputExists"
    assert_no_outputs(bucket, patch_spec(), but=[OUTPUT])


def test_lost_patch_upload_starts_new_revision(bucket):
    fill(bucket)
    complete, dropped = bucket.complete_upload, []

    def completing(key, upload, etags):
        if key == PATCH and not dropped:
            dropped.append(bucket.abort_upload(key, upload))
        return complete(key, upload, etags)

    bucket.complete_upload = completing
    assert finish(bucket, patch_spec()).document["plan"]["revision"] == 2
    assert_committed(bucket, patch_spec())


def test_retry_with_less_memory_keeps_the_parts(bucket):
    def script(_task, number):
        if number <= 3:
            raise OutOfMemory("killed")

    fill(bucket)
    assert finish(bucket, patch_spec(), script=script).document["plan"]["revision"] == 1
    assert_committed(bucket, patch_spec())


def test_rerun_checks_the_patch(bucket):
    fill(bucket)
    wanted = patch_spec()
    assert finish(bucket, wanted).succeeded
    first = data_of(bucket, wanted)
    assert finish(bucket, wanted, "uid-2").reason == "AlreadyCommitted"
    bucket.delete([OUTPUT])
    assert finish(bucket, wanted, rerun=True).reason == "Succeeded"
    assert_committed(bucket, wanted)
    assert data_of(bucket, wanted) == first
    bucket.delete([PATCH])
    finished = finish(bucket, wanted, rerun=True)
    assert finished.reason == "OutputExists"
    assert PATCH in finished.message


def test_too_little_memory_fails_before_any_update_arrives(bucket):
    bucket.put(BASE, encoded_update({"w": np.zeros(6 << 20, "f4")}, metadata={}))
    wanted = patch_spec("FedAdam", "Int4", function_memoryMiB=96)
    finished = finish(bucket, wanted, tuning=Tuning(allows_files=False))
    assert finished.reason == "MethodNeedsMemory"
    assert "spec.function.memoryMiB is 96" in finished.message
    assert not failed_digests(bucket, wanted.output.key), (
        "a series would skip all its rounds at once"
    )
    enough = patch_spec("FedAdam", "Int4", function_memoryMiB=256)
    assert finish(bucket, enough, tuning=Tuning()).reason == "QuorumNotMet"


def test_patch_that_fits_with_files_passes_the_early_check(bucket):
    bucket.put(BASE, encoded_update({"w": np.zeros(6 << 20, "f4")}, metadata={}))
    wanted = patch_spec("FedAdam", "Int4", function_memoryMiB=96)
    assert finish(bucket, wanted, tuning=Tuning()).reason == "QuorumNotMet"


def test_store_that_needs_equal_parts_fails_clearly(store, bucket):
    store.equal_parts = True
    fill(bucket)
    finished = finish(bucket, patch_spec())
    assert finished.reason == "PartsRejected"
    assert "without spec.output.patch" in finished.message
    assert_no_outputs(bucket, patch_spec())


def test_overflow_of_base_plus_aggregate_names_no_server_rate(bucket):
    huge = {"w": np.full(5000, 3e38, "f4")}
    bucket.put(BASE, encoded_update(huge, metadata={}))
    for number in range(2):
        bucket.put(f"{PREFIX}{number}.safetensors", encoded_update(huge))
    finished = finish(bucket, patch_spec())
    assert finished.reason == "Diverged"
    assert "serverLearningRate" not in finished.message
    assert_no_outputs(bucket, patch_spec())


@pytest.mark.parametrize("method", ["FedAvg", "FedAvgM"])
def test_f64_step_beyond_f32_names_the_limit(bucket, method):
    bucket.put(BASE, encoded_update({"w": np.ones(5000)}, metadata={}))
    for number, value in enumerate([1e49, 1e50]):
        bucket.put(f"{PREFIX}{number}.safetensors", encoded_update({"w": np.full(5000, value)}))
    finished = finish(bucket, patch_spec(method))
    assert finished.reason == "Diverged"
    assert "F32 that holds the patch's scales" in finished.message
    assert ("serverLearningRate" in finished.message) == (method == "FedAvgM")
    assert_no_outputs(bucket, patch_spec(method))


def test_outputs_complete_in_order(store, bucket):
    fill(bucket)
    completed = []
    store.before = lambda op, key: completed.append(key) if op == "complete_upload" else None
    wanted = patch_spec("FedAdam")
    assert finish(bucket, wanted).succeeded
    assert completed == output_keys(wanted)
    assert completed[-3:] == [RESIDUAL, PATCH, OUTPUT]
