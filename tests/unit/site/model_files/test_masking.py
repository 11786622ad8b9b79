"""Fixed-point words and masks of a site's update."""

import tracemalloc

import ml_dtypes
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from support.masks import add_streams

from gradsharding._site.federation.local_update import local_update
from gradsharding._site.model_files.compressing import DeltaRules
from gradsharding._site.model_files.masking import (
    Scale,
    ValueOutOfRange,
    pair_tensors,
    write_masked,
)
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.masked import MASKED
from gradsharding_reducer.masks import Stream

SCALE = Scale(weight=3, total_weight=4, range=8.0)
STREAMS = (Stream("01" * 32, 1), Stream("02" * 32, -1))
DELTA, STATISTIC = 3 * 2**25, 3 * 2**28  # the words for 1.0


def f32(*values):
    return np.array(values, np.float32)


@pytest.fixture
def words(tmp_path):
    """Mask an update, then return its signed words without the masks."""

    def run(update, base, metadata=None, scale=SCALE, **rules):
        save_file(update, tmp_path / "update.safetensors", metadata)
        save_file(base, tmp_path / "base.safetensors")
        files = tmp_path / "update.safetensors", tmp_path / "base.safetensors"
        tensors = pair_tensors(*files, DeltaRules(None, **rules))
        found = load_file(write_masked(tmp_path / "masked", tensors, scale, STREAMS, {MASKED: "x"}))
        for index, name in enumerate(sorted(found)):
            assert found[name].shape == base[name].shape
            flat = found[name].flatten()
            add_streams(flat, STREAMS, index, 0, subtract=True)
            found[name] = flat.view(f"<i{flat.itemsize}").tolist()
        return found

    return run


BASE = {
    "w": f32(1, 2),
    "bn.running_var": f32(4),
    "bn.running_mean": f32(0),
    "steps": np.array(5),
    "flag": np.array([True]),
    "empty": f32(),
}
EXPECTED = {
    "w": [DELTA // 2, -8 * DELTA],
    "bn.running_var": [1000 * STATISTIC],
    "bn.running_mean": [-STATISTIC],
    "steps": [-3 * 2**60],
    "empty": [],
}
TRAINED = {**BASE, "bn.running_mean": f32(-1), "steps": np.array(-(2**60))}


def test_weights_become_deltas_and_statistics_and_integers_stay_absolute(words):
    assert words({**TRAINED, "w": f32(1.5, -6), "bn.running_var": f32(1000)}, BASE) == EXPECTED


@pytest.mark.parametrize("snapshot", [False, True])
def test_tensors_in_memory_give_the_same_masked_file(tmp_path, snapshot):
    large = np.random.default_rng(0).random((600, 601), np.float32)
    base = {**BASE, "large": large, "counts": np.arange(300_000), "ids": np.arange(300_000)}
    trained = {**base, "large": large[::-1] / 2, "bn.running_var": f32(9)}
    start, file = tmp_path / "base.safetensors", tmp_path / "update.safetensors"
    save_file(base, start)
    save_file(trained, file)
    found = set()
    for update in (file, {**trained, "large": np.asfortranarray(trained["large"], ">f4")}):
        with local_update(update, snapshot=snapshot) as local:
            tensors = pair_tensors(local.weights, start, DeltaRules(None))
            found.add(write_masked(tmp_path / "masked", tensors, SCALE, STREAMS, {}).read_bytes())
    assert len(found) == 1


@pytest.mark.parametrize(("mark", "holds_deltas"), [(None, True), ({CONTENT: "Deltas"}, False)])
def test_trainer_that_writes_deltas_gives_the_same_words(words, mark, holds_deltas):
    update = {**TRAINED, "w": f32(0.5, -8), "bn.running_var": f32(996)}
    assert words(update, BASE, mark, holds_deltas=holds_deltas) == EXPECTED


def test_update_needs_only_the_masked_tensors(words):
    found = words({"w": f32(2, 2)}, BASE, is_selected=("w", "flag").__contains__)
    assert found == {"w": [DELTA, 0]}


def test_identifiers_must_equal_those_of_the_base(words):
    base = {"classes_": np.array([0, 3])}
    assert words(base, base) == {"classes_": [0, 9]}
    with pytest.raises(UpdateError, match="'classes_' differs"):
        words({"classes_": np.array([0, 9])}, base)


def test_only_a_series_that_has_averaged_identifiers_takes_others(tmp_path):
    files = tmp_path / "update.safetensors", tmp_path / "base.safetensors"
    save_file({"ids": np.array([9])}, files[0])
    save_file({"ids": np.array([6])}, files[1], {"gradsharding.plan": "round-6"})
    assert len(pair_tensors(*files, DeltaRules(None))) == 1
    marked = {"gradsharding.plan": "round-6", "gradsharding.identifiers": "equal"}
    save_file({"ids": np.array([6])}, files[1], marked)
    with pytest.raises(UpdateError, match="'ids' differs"):
        pair_tensors(*files, DeltaRules(None))


def test_infinities_shared_with_the_base_are_unchanged(words):
    assert words({"w": f32(-np.inf, 1)}, {"w": f32(-np.inf, 0)}) == {"w": [0, DELTA]}


def test_untrained_model_in_lower_precision_has_no_delta(words):
    base = f32(0.1, 1 / 3)
    assert words({"w": base.astype(ml_dtypes.bfloat16)}, {"w": base}) == {"w": [0, 0]}


@pytest.mark.parametrize(
    ("name", "values", "shown"),
    [
        ("w", f32(1, np.nan), "nan at element 1"),
        ("w", f32(np.inf, 2), "inf at element 0"),
        ("w", f32(1, 10.5), "8.5 at element 1"),
        ("bn.running_var", f32(2**32), r"4.29497e\+09 at element 0"),
        ("steps", np.array(2**61), r"2.30584e\+18 at element 0"),
        ("steps", np.array(-(2**63)), r"-9.22337e\+18 at element 0"),
    ],
)
def test_value_that_does_not_fit_is_named_and_leaves_no_file(words, tmp_path, name, values, shown):
    with pytest.raises(ValueOutOfRange, match=f"'{name}' .*{shown}"):
        words({**BASE, name: values}, BASE)
    assert not (tmp_path / "masked").exists()


@pytest.mark.parametrize(
    ("update", "mark", "reason"),
    [
        ({"v": f32(1, 2)}, None, "missing"),
        ({"w": f32(1)}, None, "shape mismatch"),
        ({"w": np.array([1, 2])}, None, "dtype mismatch"),
        ({"w": f32(1, 2)}, {MASKED: "x"}, "masked already"),
    ],
)
def test_update_that_does_not_match_the_base_is_rejected(words, update, mark, reason):
    with pytest.raises(UpdateError, match=reason):
        words(update, {"w": f32(1, 2)}, mark)


def test_tensor_of_many_blocks_is_exact_and_needs_constant_memory(words, tmp_path):
    values = np.random.default_rng(0).uniform(-8, 8, 3_000_001).astype(np.float32)
    found = words({"w": values}, {"w": np.zeros_like(values)})
    assert np.array_equal(found["w"], np.rint(values.astype(np.float64) * DELTA))
    files = tmp_path / "update.safetensors", tmp_path / "base.safetensors"
    tracemalloc.start()
    try:
        write_masked(
            tmp_path / "masked", pair_tensors(*files, DeltaRules(None)), SCALE, STREAMS, {}
        )
        assert tracemalloc.get_traced_memory()[1] < 9 << 20
    finally:
        tracemalloc.stop()


def test_steps_that_round_to_zero_are_reported_with_the_remedy(words):
    base = {"w": f32(0, 0), "bn.running_var": f32(1000)}
    update = {**base, "w": f32(5e-5, -5e-5)}
    with pytest.warns(ModelWarning, match=r"100\.0%.*range from 8.*100 of 2,000,300") as caught:
        assert words(update, base, scale=Scale(100, 2_000_300, 8.0))["w"] == [0, 0]
    assert [warning.message.code for warning in caught] == ["CoarseRounding"]
    assert words(update, base, scale=Scale(100, 2_000_300, 0.01))["w"] == [268, -268]


def test_rounding_is_reported_above_one_percent_of_the_whole_delta(words):
    scale = Scale(1, 2**25, 32.0)  # a word of 1 is a delta of 1
    base = {"large": f32(0), "lost": f32(0), "same": f32(np.inf)}
    assert words(base, base, scale=scale) == {"large": [0], "lost": [0], "same": [0]}
    assert words({**base, "large": f32(26), "lost": f32(0.25)}, base, scale=scale)["lost"] == [0]
    with pytest.warns(ModelWarning, match=r"by 1\.0% of its norm"):
        words({**base, "large": f32(24), "lost": f32(0.25)}, base, scale=scale)
