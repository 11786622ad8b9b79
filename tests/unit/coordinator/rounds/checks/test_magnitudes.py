"""A round rejects huge values and the wrong content, but no honest statistic."""

from itertools import permutations

import numpy as np
import pytest
import safetensors.numpy
from support.encoded_updates import encoded_update
from support.memory_store import MemoryStore
from support.round_kit import PREFIX, document, make_round, output_tensors, run, spec
from support.small_updates import aggregate, reasons, warned

from gradsharding._coordinator.rounds.checks.magnitudes import IF_INTENDED
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.reading.base_model import read_base_inputs
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.numpy import save_update

START = "start.safetensors"
SHAPE = (64, 64)
AFTER_MODEL = {"updates_model": {"key": START}}
ON_BASE = {"aggregation": {"method": "FedAvgM", "base": {"key": START}}, "output_statePrefix": "s/"}
DELTAS_ON_BASE = ON_BASE | {"updates_content": "Deltas"}
OUTPUT_OF_A_ROUND = {"gradsharding.plan": "uid/1/digest"}


def normal(seed, scale=1.0, shape=SHAPE):
    return np.random.default_rng(seed).standard_normal(shape) * scale


MODEL = normal(0, 0.1)


def step(seed):
    return normal(seed, 0.005)


def trained(seed):
    return MODEL + step(seed)


def put(bucket, key, values, dtype="f4", name="w", **metadata):
    tensors = {name: np.asarray(values).astype(dtype)}
    bucket.put(key, safetensors.numpy.save(tensors, {"num_examples": "10"} | metadata))


def fill(bucket, updates, model=MODEL, **options):
    put(bucket, START, model, **options)
    for number, values in enumerate(updates):
        put(bucket, f"{PREFIX}{number}.safetensors", values, **options)


def collect(bucket, **changes):
    round_spec = spec(**changes)
    base = read_base_inputs(bucket, round_spec, None)
    return Collector.of(bucket, round_spec).collect(base and base.layout, base=base and base.opened)


def rejected(bucket, **changes):
    return [int(key.partition(".")[0]) for key in reasons(collect(bucket, **changes))]


@pytest.mark.parametrize("dtype", ["f8", "f4", "f2"])
def test_diverged_site_does_not_reach_the_model(bucket, platform, dtype):
    fill(bucket, [trained(1), trained(2), normal(3, 50)], dtype=dtype)
    aggregate(bucket, platform, **AFTER_MODEL)
    assert np.allclose(output_tensors(bucket)["w"].astype("f8"), MODEL, atol=0.03)
    (row,) = document(bucket)["rejected"]
    assert row["key"] == f"{PREFIX}2.safetensors"


@pytest.mark.parametrize(
    ("updates", "changes", "expected"),
    [
        ([trained(1), normal(2, 50)], AFTER_MODEL, [1]),
        ([trained(1), trained(2), normal(2, 50), normal(3, 1e6)], AFTER_MODEL, [2, 3]),
        ([trained(1), trained(2), 1000 * trained(3)], ON_BASE, [2]),
        ([step(1), step(2), normal(3, 50)], DELTAS_ON_BASE, [2]),
        ([trained(1), trained(2), normal(3, 50)], {}, [2]),
        ([trained(1), normal(2, 50)], {}, []),
        ([normal(1, 0.1), normal(2, 0.1), normal(3, 50)], {}, []),
        ([trained(1), 1e9 * trained(2)], {}, [1]),
        ([trained(1), trained(2), 1e9 * trained(3)], {}, [2]),
        ([abs(trained(1)), abs(trained(2)), 1e9 * abs(trained(3))], {}, []),
        ([trained(1), trained(2), normal(3, 5)], {}, []),
        ([trained(1), trained(2), 50 * trained(3)], AFTER_MODEL, []),
        ([MODEL + normal(1, 0.1), MODEL + normal(2, 0.1), normal(3, 5)], AFTER_MODEL, []),
        ([MODEL, MODEL, normal(3, 5)], AFTER_MODEL, []),
        ([normal(1, 50)], AFTER_MODEL, []),
    ],
)
def test_huge_values_need_evidence(bucket, updates, changes, expected):
    fill(bucket, updates)
    assert rejected(bucket, **changes) == expected


@pytest.mark.parametrize(
    ("model", "odd"), [(0.001, 0.5), (1, 5)], ids=["below 1", "like the model"]
)
def test_large_step_alone_rejects_nothing(bucket, model, odd):
    fill(bucket, [normal(1, 1e-4), normal(2, 1e-4), normal(3, odd)], model=normal(0, model))
    assert rejected(bucket, **DELTAS_ON_BASE) == []


@pytest.mark.parametrize(("scale", "expected"), [(1e4, []), (1e6, [2])])
def test_divergence_from_zeros_needs_a_million_times_the_others(bucket, scale, expected):
    fill(bucket, [normal(1, 0.1), normal(2, 0.1), normal(3, scale)], model=np.zeros(SHAPE))
    assert rejected(bucket, **AFTER_MODEL) == expected


@pytest.mark.parametrize("idle", [1, 2])
@pytest.mark.parametrize("training", [1, 2])
@pytest.mark.parametrize("is_delta", [False, True])
def test_sites_that_train_no_step_get_nobody_rejected(bucket, idle, training, is_delta):
    model = normal(0, 0.01)
    start = 0 * model if is_delta else model
    fill(bucket, [start] * idle + [start + normal(1 + n, 2) for n in range(training)], model=model)
    assert rejected(bucket, **(DELTAS_ON_BASE if is_delta else AFTER_MODEL)) == []


def test_site_may_take_a_thousand_times_the_steps(bucket):
    fill(bucket, [trained(1), trained(2), MODEL + 1000 * step(3)])
    assert rejected(bucket, **AFTER_MODEL) == []


def test_one_site_may_mark_its_small_gradients(bucket):
    fill(bucket, [normal(1), normal(2)])
    put(bucket, f"{PREFIX}2.safetensors", normal(3, 0.01), **{CONTENT: "Deltas"})
    assert rejected(bucket) == []


@pytest.mark.parametrize(("head", "expected"), [(2 * MODEL, []), (normal(5, 0.2), [0])])
def test_shrunken_embedding_is_no_delta_if_the_head_has_grown(bucket, head, expected):
    def body(embedding, head):
        tensors = {"embedding": embedding.astype("f4"), "head": head.astype("f4")}
        return safetensors.numpy.save(tensors, {"num_examples": "1"})

    bucket.put(START, body(normal(9), MODEL))
    bucket.put(f"{PREFIX}0.safetensors", body(normal(9, 0.01), head))
    assert rejected(bucket, **AFTER_MODEL) == expected


def test_every_verdict_is_recognized_by_its_text(bucket):
    fill(bucket, [trained(1), trained(2), step(3), normal(4, 50)])
    texts = [*reasons(collect(bucket, **AFTER_MODEL)).values()]
    for number in (1, 2, 3):
        put(bucket, f"{PREFIX}{number}.safetensors", step(number), **{CONTENT: "Deltas"})
    texts += reasons(collect(bucket)).values()
    assert [rejection_code(text) for text in set(texts)] == [RejectionCode.BY_VALUES] * 3


def test_verdict_does_not_depend_on_order_of_arrival_or_restarts(bucket):
    updates = {"0": normal(1, 50), "1": step(2), "2": trained(3), "3": trained(4)}
    put(bucket, START, MODEL)
    for order in permutations(updates):
        prefix = f"{''.join(order)}/"
        round_spec = spec(**AFTER_MODEL, updates_prefix=prefix)
        collector = Collector.of(bucket, round_spec)
        for name in order:
            put(bucket, f"{prefix}{name}.safetensors", updates[name])
            found = collector.collect()
        assert found.rejected == Collector.of(bucket, round_spec).collect().rejected
        assert [row.key for row in found.rejected] == [f"{prefix}{n}.safetensors" for n in "01"]


def test_reason_does_not_depend_on_other_sites_values(bucket):
    fill(bucket, [trained(1), normal(2, 1e4)])
    first = reasons(collect(bucket, **AFTER_MODEL))
    fill(bucket, [1.5 * trained(5), normal(2, 1e4)])
    assert reasons(collect(bucket, **AFTER_MODEL)) == first != {}


@pytest.mark.parametrize("encoding", ["bf16", "int8", "int4"])
def test_encoded_values_are_judged_like_plain_ones(bucket, encoding):
    fill(bucket, [step(1), normal(2, 50)])
    for number, values in enumerate([step(1), normal(2, 50)], 2):
        body = encoded_update({"w": values.astype("f4")}, {"w": encoding})
        bucket.put(f"{PREFIX}{number}.safetensors", body)
    found = collect(bucket, **DELTAS_ON_BASE)
    plain, encoded = (entry.update.magnitude for entry in found.accepted)
    assert encoded.size == pytest.approx(plain.size, rel=0.02)
    assert encoded.agrees(plain)
    assert list(reasons(found)) == ["1.safetensors", "3.safetensors"]


def test_one_bit_values_keep_their_size(bucket, tmp_path):
    fill(bucket, [step(1)])
    options = {"num_examples": 1, "content": "Deltas", "encoding": "int1"}
    path = save_update({"w": step(1).astype("f4")}, tmp_path / "1.safetensors", **options)
    bucket.put(PREFIX + path.name, path.read_bytes())
    plain, encoded = (one.update.magnitude for one in collect(bucket, **DELTAS_ON_BASE).accepted)
    assert encoded.size == pytest.approx(plain.size * np.sqrt(np.pi / 2), rel=0.1)


@pytest.mark.parametrize(
    ("aggregation", "options"),
    [
        ({"method": "FedMedian", "weighting": "Uniform"}, {}),
        ({"clipping": {"maxNorm": 1}, "base": {"key": START}}, {}),
        ({"buffers": ["w"]}, {}),
        ({}, {"name": "bn.running_var"}),
        ({}, {"gradsharding.buffers": '["w"]'}),
    ],
)
def test_robust_rounds_and_buffers_are_not_sampled(bucket, aggregation, options):
    fill(bucket, [trained(1), trained(2), normal(3, 50)], **options)
    assert rejected(bucket, aggregation=aggregation) == []


@pytest.mark.parametrize(
    ("changes", "right", "wrong", "content"),
    [
        (AFTER_MODEL, trained, step, "Weights"),
        (ON_BASE, trained, step, "Weights"),
        (DELTAS_ON_BASE, step, trained, "Deltas"),
    ],
)
def test_unmarked_other_content_is_rejected(bucket, changes, right, wrong, content):
    fill(bucket, [wrong(1), wrong(2)])
    assert rejected(bucket, **changes) == [0, 1]
    fill(bucket, [wrong(1), right(2)], **OUTPUT_OF_A_ROUND)
    assert rejected(bucket, **changes) == [0]
    assert f"content={content!r}" in reasons(collect(bucket, **changes))["0.safetensors"]
    put(bucket, f"{PREFIX}0.safetensors", wrong(1), **{CONTENT: content})
    assert rejected(bucket, **changes) == []


@pytest.mark.parametrize(
    ("unmarked", "marked", "expected"),
    [([trained(1), trained(2)], 1, []), ([trained(1)], 2, [0]), ([step(1)], 2, [])],
)
def test_without_a_model_only_most_marks_reject_unmarked_weights(
    bucket, unmarked, marked, expected
):
    fill(bucket, unmarked)
    for number in range(len(unmarked), len(unmarked) + marked):
        put(bucket, f"{PREFIX}{number}.safetensors", step(number + 10), **{CONTENT: "Deltas"})
    assert rejected(bucket) == expected
    assert ("MixedContent" in warned(collect(bucket))) == (not expected)


def test_unmarked_deltas_of_a_larger_site_mix_with_marked_ones(bucket):
    put(bucket, f"{PREFIX}0.safetensors", step(1), **{CONTENT: "Deltas"})
    put(bucket, f"{PREFIX}1.safetensors", 20 * step(2), num_examples="300")
    assert rejected(bucket) == []


def test_updates_are_judged_again_when_a_wrong_base_is_replaced(bucket):
    fill(bucket, [trained(1), trained(2)], model=normal(7, 10))
    round_ = make_round(bucket, spec=spec(**ON_BASE, updates_maxCount=2))
    round_.reconcile(Calls())
    assert len(round_.collection.collected.rejected) == 2
    put(bucket, START, MODEL)
    round_.reconcile(Calls())
    assert len(round_.collection.collected.accepted) == 2


EXAMPLES = (20, 30, 6000)


def rows(site):
    return normal(site + 10, shape=(EXAMPLES[site], 64))


def gram(site):
    return rows(site).T @ rows(site)


STATISTICS = {
    "counts": lambda site: np.random.default_rng(site).poisson(EXAMPLES[site] / 10, SHAPE),
    "sums": lambda site: EXAMPLES[site] * (normal(0) + normal(site + 1, EXAMPLES[site] ** -0.5)),
    "means": lambda site: normal(0) + normal(site + 1, EXAMPLES[site] ** -0.5),
    "gram": gram,
    "gram of positive features": lambda site: np.abs(rows(site)).T @ np.abs(rows(site)),
}


@pytest.mark.parametrize("changes", [{}, AFTER_MODEL, DELTAS_ON_BASE], ids=["open", "mean", "sum"])
@pytest.mark.parametrize("name", STATISTICS)
def test_statistics_of_a_far_larger_site_count_in_every_round(bucket, name, changes):
    updates = [STATISTICS[name](site) for site in range(3)]
    for number, values in enumerate(updates):
        put(bucket, f"{PREFIX}{number}.safetensors", values, num_examples=str(EXAMPLES[number]))
    for first in (np.zeros(SHAPE), np.eye(64)):
        put(bucket, START, first)
        assert rejected(bucket, **changes) == []
    for weights in (None, EXAMPLES, (1, 1, 0)):
        put(bucket, START, np.average(updates, 0, weights), **OUTPUT_OF_A_ROUND)
        assert rejected(bucket, **changes) == []


@pytest.mark.parametrize("changes", [{}, AFTER_MODEL], ids=["open", "after a prior"])
def test_counts_need_no_number_of_examples(bucket, changes):
    fill(bucket, [STATISTICS["counts"](site) for site in range(3)], model=np.ones(SHAPE))
    assert rejected(bucket, **changes) == []


def test_closed_forms_may_be_far_smaller_than_a_random_start(bucket):
    fill(bucket, [normal(1, 0.01), normal(2, 0.1)])
    assert rejected(bucket, **AFTER_MODEL) == []


def test_a_delta_may_resemble_the_last_mean_of_deltas(bucket):
    fill(bucket, [trained(1), step(2)], **OUTPUT_OF_A_ROUND)
    assert rejected(bucket, **AFTER_MODEL, updates_content="Deltas") == []


def test_gram_matrices_without_counts_may_start_from_the_identity(bucket):
    fill(bucket, [gram(site) for site in range(3)], model=np.eye(64))
    assert rejected(bucket, **AFTER_MODEL) == []


def test_site_may_have_no_data_for_the_sampled_clusters(bucket):
    sums = trained(1)
    sums[16:48] = 0
    fill(bucket, [sums, trained(2), trained(3)], **OUTPUT_OF_A_ROUND)
    assert rejected(bucket, **AFTER_MODEL) == []


def test_deltas_of_frozen_layers_are_no_empty_clusters(bucket):
    def body(values):
        layers = {f"layer{number}": values.astype("f4") for number in range(4)}
        return safetensors.numpy.save(layers, {"num_examples": "1"} | OUTPUT_OF_A_ROUND)

    bucket.put(START, body(MODEL))
    bucket.put(f"{PREFIX}0.safetensors", body(np.zeros(SHAPE)))
    bucket.put(f"{PREFIX}1.safetensors", body(MODEL))
    assert rejected(bucket, **AFTER_MODEL) == [0]


@pytest.mark.parametrize("content", ["Weights", "Deltas"])
@pytest.mark.parametrize("factors", [(0.01, 0.02), (1, 1.1), (1, 0.01), (0.5, 0.1)])
def test_gradients_may_shrink_by_any_factor(bucket, content, factors):
    updates = [factor * trained(seed) for seed, factor in enumerate(factors, 1)]
    fill(bucket, updates, **OUTPUT_OF_A_ROUND)
    assert rejected(bucket, **AFTER_MODEL, updates_content=content) == []


def test_late_delta_may_dwarf_those_of_a_converged_model(bucket):
    put(bucket, START, MODEL)
    deltas = {"early/a": normal(1, 0.2), f"{PREFIX}b": step(2) / 100, f"{PREFIX}c": step(3) / 100}
    for name, values in deltas.items():
        put(bucket, f"{name}.safetensors", values, **{CONTENT: "Deltas"})
    earlier = {"round": 1, "prefix": "early/", "outputKey": "skipped.safetensors"}
    late = {"round": 2, "exponent": 0, "rounds": [earlier]}
    members = [{"name": name} for name in "abc"]
    found = collect(bucket, **DELTAS_ON_BASE, members=members, lateUpdates=late)
    assert [entry.update.magnitude is not None for entry in found.accepted] == [True] * 3


def test_centroids_may_start_from_zeros_and_be_empty(bucket):
    fill(bucket, [np.zeros(SHAPE), np.zeros(SHAPE), normal(1, 200)], model=np.zeros(SHAPE))
    assert rejected(bucket, **AFTER_MODEL) == []


def test_control_variates_may_vanish_beside_the_weights(bucket):
    def body(weights, control):
        tensors = {"w": weights.astype("f4"), "control.w": control.astype("f4")}
        return safetensors.numpy.save(tensors, {"num_examples": "1"} | OUTPUT_OF_A_ROUND)

    bucket.put(START, body(MODEL, normal(9, 0.5)))
    for number, scale in enumerate((0.001, 0.4, 3)):
        bucket.put(
            f"{PREFIX}{number}.safetensors", body(trained(number + 1), normal(number, scale))
        )
    assert rejected(bucket, **AFTER_MODEL) == []


def test_further_update_costs_its_header_and_one_read_per_sampled_tensor():
    requests = []
    with MemoryStore(after=lambda operation, key: requests.append(key)) as store:
        bucket = store.bucket("federation")
        layers = {f"layer{number}": trained(number).astype("f4") for number in range(12)}
        body = safetensors.numpy.save(layers, {"num_examples": "1"})
        collector = Collector.of(bucket, spec(**AFTER_MODEL))
        for key in (START, f"{PREFIX}first.safetensors"):
            bucket.put(key, body)
        collector.collect()
        bucket.put(f"{PREFIX}last.safetensors", body)
        requests.clear()
        assert len(collector.collect().accepted) == 2
    assert requests == [PREFIX, *[f"{PREFIX}last.safetensors"] * 5]


def test_round_that_was_planned_with_an_earlier_advice_keeps_its_plan(bucket, platform):
    earlier = "the coordinator can list their tensors in aggregation.buffers"
    fill(bucket, [trained(1), trained(2), trained(3), normal(4, 50)])
    round_spec = spec(**AFTER_MODEL)
    make_round(bucket, wait=False, spec=round_spec).reconcile(Calls())
    [plan] = [info.key for info in bucket.list("") if info.key.endswith("plan.json")]
    bucket.put(plan, bucket.get(plan).replace(IF_INTENDED.encode(), earlier.encode()))
    run(make_round(bucket, wait=False, spec=round_spec), platform)
    [rejected] = document(bucket)["rejected"]
    assert rejected["reason"].endswith(earlier)
    expected = np.mean([trained(seed) for seed in (1, 2, 3)], axis=0)
    np.testing.assert_allclose(output_tensors(bucket)["w"], expected, atol=1e-6)
