"""The arithmetic of real rounds with stale updates, against plain float64 and ``verify``."""

import json
import math

import numpy as np
import pytest
from support.doc_pages import text
from support.encoded_updates import DELTAS, encoded_update
from support.inline_platform import InlinePlatform
from support.role_kit import BASE, CUTS, SECRET, STATISTICS, bits, load, model
from support.round_kit import document, make_round, run, spec
from support.sweeps import soak

from gradsharding._coordinator.planning.inputs.noise import identity
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._tools.verification.verify import verify
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer import kernels

TRAINED = ("a.weight", "b.weight", "f.weight", "g.weight")
FRESH_ONLY = (*STATISTICS, "b.steps")
ORIGINS = {"a": 1, "b": 2, "c": 3, "d": 3}
"""The round that each member trained for. Round 3 aggregates them."""
WEIGHTS = {"a": 70, "b": 11, "c": 3, "d": 5}
START = model(100) | {"b.running_var": np.full(301, 0.05, np.float32)}
CLIPPING = {"clipping": {"maxNorm": 150.0}}
NOISE = CLIPPING | {"weighting": "Uniform", "noise": {"multiplier": 0.01}}


def delta(member):
    """A stale delta lowers a variance by more than the base has left."""
    seed = ord(member) - ord("a")
    values = model(seed) | {"b.running_var": np.full(301, -0.9 if seed < 2 else -0.04, np.float32)}
    return values | {"a.weight": values["a.weight"] * (1 + seed % 2)}


def send(bucket, member, number, values):
    metadata = DELTAS | {"num_examples": str(WEIGHTS.get(member, 1))}
    bucket.put(f"updates/{number}/{member}.safetensors", encoded_update(values, metadata=metadata))


def run_round(bucket, key, number=3, aggregation=(), *, cut=CUTS[0], exponent=0.5, patch=None):
    rounds = [
        {"round": n, "prefix": f"updates/{n}/", "outputKey": f"{n}.safetensors"}
        for n in range(1, number)
    ]
    aggregation = {"base": {"key": BASE}, **dict(aggregation)}
    wanted = spec(
        aggregation=aggregation,
        members=[{"name": name} for name in (ORIGINS if number == 3 else "z")],
        lateUpdates={"round": number, "exponent": exponent}
        | ({"rounds": rounds} if rounds else {}),
        updates_prefix=f"updates/{number}/",
        updates_content="Deltas",
        updates_minCount=1,
        output_key=f"{key}.safetensors",
        function_shards=cut[0],
        **({"output_patch": patch} if patch else {}),
        **({"output_statePrefix": f"{key}/"} if patch or "method" in aggregation else {}),
    )
    tuning = Tuning(min_part=4096, sizing=cut[1])
    round_ = make_round(bucket, key, spec=wanted, tuning=tuning, wait=False)
    finished = run(round_, InlinePlatform(bucket.origin), noise_secret=SECRET)
    assert finished.succeeded, finished.message
    return load(bucket, key)


@pytest.fixture
def late(bucket):
    """A bucket with two successful rounds, and the updates of ``ORIGINS`` for a third."""
    bucket.put(BASE, encoded_update(START, metadata={}))
    for number in (1, 2):
        send(bucket, "z", number, delta("c"))
        run_round(bucket, str(number), number)
    for member, origin in ORIGINS.items():
        send(bucket, member, origin, delta(member))
    return bucket


def test_stale_updates_add_no_warning(late):
    run_round(late, "out")
    fresh = document(late, "2.safetensors.manifest.json")
    stale = document(late, "out.safetensors.manifest.json")
    assert stale["warnings"] == fresh["warnings"]


def test_manifest_with_a_retired_warning_still_opens(late):
    stored = document(late, "2.safetensors.manifest.json")
    stored["warnings"] = [{"code": "StaleUpdates", "message": "late updates count"}]
    late.put("2.safetensors.manifest.json", json.dumps(stored).encode())
    manifest = committed_manifest(late, "2.safetensors")
    assert manifest.warnings == [("StaleUpdates", "late updates count")]


def difference(bucket, key):
    options = {"noise_secret": SECRET, "block_elements": 1500}
    return verify(bucket, bucket, f"{key}.safetensors", **options).difference


def documented_mean(name, members, weights, factors, exponent=0.5):
    code = text("reference/arithmetic.md").split("def discounted_mean")[1].split("```")[0]
    exec("def discounted_mean" + code, space := {})
    return space["discounted_mean"](
        [delta(member)[name].astype(np.float64) for member in members],
        [weights[member] for member in members],
        [factors[member] for member in members],
        [(1 + 3 - ORIGINS[member]) ** -exponent for member in members],
    )


@pytest.mark.parametrize(
    "aggregation", [{}, CLIPPING, {"maxWeightShare": 0.4}], ids=["plain", "clipped", "capped"]
)
def test_result_is_the_documented_formula(late, aggregation):
    found = run_round(late, "out", aggregation=aggregation)
    weights = WEIGHTS | ({"a": 12} if "maxWeightShare" in aggregation else {})
    factors = dict.fromkeys(ORIGINS, 1.0)
    if "clipping" in aggregation:
        rows = document(late, "out.safetensors.manifest.json")["participants"]
        factors = {row["member"]: row["factor"] for row in rows}
        for member, factor in factors.items():
            own = np.concatenate([delta(member)[name] for name in (*TRAINED, *STATISTICS)])
            assert factor == pytest.approx(min(1, 150 / math.hypot(*own)))
        assert factors["a"] == 1 > factors["b"]
    for names, members in ((TRAINED, "abcd"), (STATISTICS, "cd")):
        for name in names:
            wanted = START[name] + documented_mean(name, members, weights, factors)
            assert found[name].tobytes() == wanted.astype(START[name].dtype).tobytes(), name
    assert found["b.steps"] == [round((3 * 9 + 5 * 10) / 8)]
    assert difference(late, "out") is None


@pytest.mark.parametrize(
    ("aggregation", "patch"),
    [
        ({}, None),
        soak(CLIPPING, "Int8"),
        soak({"method": "FedAvgM", "serverMomentum": 0.9}, None),
        soak({"method": "FedYogi"} | CLIPPING, None),
        ({"method": "FedAdam"}, "Int4"),
        soak(NOISE, None),
        ({"method": "FedAdagrad"} | NOISE, "Int8"),
    ],
)
def test_variance_stays_positive_and_bits_do_not_depend_on_shards_or_kernels(
    late, monkeypatch, aggregation, patch
):
    first = run_round(late, "first", aggregation=aggregation, patch=patch)
    assert (first["b.running_var"] > 0).all()
    assert difference(late, "first") is None
    for name, cut in (("auto", CUTS[1]), ("numpy", CUTS[2])):
        monkeypatch.setenv(kernels.VARIABLE, name)
        assert bits(run_round(late, name, aggregation=aggregation, patch=patch, cut=cut)) == bits(
            first
        )


@pytest.mark.parametrize(("aggregation", "patch"), [({}, None), ({"method": "FedAdam"}, "Int8")])
def test_base_keeps_its_statistics_after_the_fresh_updates_are_excluded(late, aggregation, patch):
    for member in "cd":
        send(late, member, 3, delta(member) | {"f.weight": np.full(5001, np.nan, np.float32)})
    found = run_round(late, "out", aggregation=aggregation, patch=patch, cut=CUTS[1])
    assert len(document(late, "out.safetensors.manifest.json")["excluded"]) == 2
    assert bits(found, FRESH_ONLY) == bits(START, FRESH_ONLY)
    assert not np.array_equal(found["a.weight"], START["a.weight"])
    assert difference(late, "out") is None


def test_undiscounted_stale_updates_still_do_not_count_in_statistics(late):
    found = run_round(late, "out", exponent=0)
    assert found["b.running_var"] == pytest.approx(0.01)
    assert difference(late, "out") is None


def test_other_discounts_get_independent_noise(late):
    """With the same noise, subtracting the outputs would reveal the stale updates."""

    def noise(exponent):
        found = run_round(late, f"noisy-{exponent}", aggregation=NOISE, exponent=exponent)
        exact = CLIPPING | {"weighting": "Uniform"}
        plain = run_round(late, f"plain-{exponent}", aggregation=exact, exponent=exponent)
        return found["f.weight"] - plain["f.weight"]

    assert abs(np.corrcoef(noise(0), noise(1))[0, 1]) < 0.1


def test_discounts_of_one_leave_the_noise_key_unchanged():
    inputs = [("a", "etag", None), ("b", "etag", None)], None, "Deltas", [], 1.0, 1.0
    assert identity(*inputs, [1.0, 1.0]) == identity(*inputs) != identity(*inputs, [1.0, 0.5])


def test_verify_uses_and_validates_the_stored_discount(late):
    run_round(late, "out")
    manifest = document(late, "out.safetensors.manifest.json")

    def store(row, discount):
        rows = [dict(one) for one in manifest["participants"]]
        rows[row]["discount"] = discount
        late.put(
            "out.safetensors.manifest.json", json.dumps(manifest | {"participants": rows}).encode()
        )

    store(0, 0.5)
    assert difference(late, "out").tensor in TRAINED
    for row, discount in ((0, 0), (0, 1.5), (3, 0.5)):
        store(row, discount)
        with pytest.raises(RoundFailed) as failure:
            difference(late, "out")
        assert failure.value.reason == Reason.MANIFEST_UNREADABLE
