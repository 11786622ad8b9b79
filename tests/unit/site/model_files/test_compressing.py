"""Encoded deltas equal an independent reference, and keep their quantization error."""

import json
import tracemalloc

import numpy as np
import pytest
import safetensors.numpy
from support.encoded_updates import (
    BF16,
    DELTAS,
    ENCODING,
    blocks_of,
    decoded,
    packed,
)

from gradsharding._site.federation.local_update import local_update
from gradsharding._site.model_files.compressing import DeltaRules, encode_delta
from gradsharding._site.model_files.deltas import NonFiniteDelta
from gradsharding._site.model_files.filesystem import replacing
from gradsharding._site.model_files.floats import TILE
from gradsharding._site.model_files.locating import locate
from gradsharding.client import load
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.numpy import load_aggregate, save_update

FLOATS = [np.float16, BF16, np.float32, np.float64]
ENCODINGS = ["bf16", "int8", "int4"]


def write_delta(update, base, target, rules, **options):
    delta = encode_delta(update, base, rules, **options)
    with replacing(target, sync=False) as file:
        file.writelines(delta.chunks)
    assert target.stat().st_size == delta.size
    return target


def model(dtype=np.float32, seed=0):
    """``w`` spans several tiles and ends in a partial block."""
    random = np.random.default_rng(seed)
    sizes = {"w": (7, TILE // 3), "b": (5,), "norm.running_var": (4096,)}
    floats = {name: random.standard_normal(shape).astype(dtype) for name, shape in sizes.items()}
    return floats | {"steps": np.array(seed), "empty": np.zeros((0, 2), dtype)}


def minus(weights, base, name="w"):
    return weights[name].astype("f8") - base[name].astype("f8")


def raw(path):
    """Read the stored tensors and the metadata with the safetensors library."""
    with safetensors.safe_open(path, "np") as file:
        return {name: file.get_tensor(name) for name in file.keys()}, file.metadata()  # noqa: SIM118


@pytest.fixture
def saved(tmp_path):
    def save(name, tensors, metadata=None):
        safetensors.numpy.save_file(tensors, tmp_path / f"{name}.safetensors", metadata)
        return tmp_path / f"{name}.safetensors"

    return save


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out.safetensors"


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("encoding", ["int8", "int4"])
def test_both_writers_match_the_reference(saved, out, dtype, encoding):
    base, weights = model(dtype), model(dtype, 1)
    start, expected = (
        saved("base", base),
        packed(*blocks_of(minus(weights, base), encoding), encoding),
    )
    trained = saved("trained", weights, {"num_examples": "3"})
    for write in (
        lambda: write_delta(trained, start, out, DeltaRules(encoding)),
        lambda: save_update(
            weights, out, num_examples=3, as_delta=start, encoding=encoding, chunk_bytes=999
        ),
    ):
        tensors, metadata = raw(write())
        assert tensors["w"].tobytes() == expected.tobytes()
        assert (tensors["steps"], tensors["empty"].shape) == (1, (0, 2))
        for name in ("b", "norm.running_var"):
            exact = minus(weights, base, name).astype(tensors[name].dtype)
            assert tensors[name].tobytes() == exact.tobytes()
        assert list(json.loads(metadata[ENCODING])["tensors"]) == ["w"]
        assert metadata.items() >= (DELTAS | {"num_examples": "3"}).items()
        assert list(load(out)) == list(load(start))


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_loaders_decode(saved, out, encoding):
    base, weights = model(), model(seed=1)
    save_update(weights, out, num_examples=1, as_delta=saved("base", base), encoding=encoding)
    delta = load(out)["w"]
    # ml_dtypes rounds float64 through float32, which can be one step off.
    tolerance = 2**-7 if encoding == "bf16" else 0
    expected = decoded(minus(weights, base), encoding).astype("f4")
    np.testing.assert_allclose(delta, expected, rtol=tolerance)
    assert (delta.dtype, delta.shape) == (expected.dtype, expected.shape)
    assert np.mean(delta == expected) > 0.999
    assert (load_aggregate(base, out, as_delta=True)["w"] == base["w"] + delta).all()
    with pytest.raises(UpdateError, match="holds Deltas"):
        load_aggregate(base, out)


def test_loader_rejects_damaged_and_unmarked_files(saved, out):
    save_update({"w": np.ones(4096)}, out, num_examples=1, content="Deltas", encoding="int8")
    tensors, metadata = raw(out)
    assert np.allclose(load(out)["w"], 1)
    with pytest.raises(UpdateError, match="not Deltas"):
        load(saved("unmarked", tensors, {ENCODING: metadata[ENCODING]}))
    tensors["w"][260:264] = 255
    with pytest.raises(UpdateError, match=r"'w'.*not finite"):
        load(saved("damaged", tensors, metadata))


@pytest.mark.parametrize("dtype", [np.float16, BF16])
def test_narrow_copy_cannot_make_a_variance_negative(saved, out, dtype):
    base = np.random.default_rng(0).random(64, np.float32)
    trained = np.where(np.arange(64) < 32, 0, base).astype(dtype)
    names = ("bn.running_mean", "bn.running_var")
    files = (
        saved("trained", dict.fromkeys(names, trained)),
        saved("base", dict.fromkeys(names, base)),
    )
    result = base + load(write_delta(*files, out, DeltaRules("int8")))["bn.running_var"]
    assert result.tolist() == [0] * 32 + base[32:].tolist()


@pytest.mark.parametrize("dtype", [np.float16, BF16])
def test_untrained_narrow_copy_has_no_delta(saved, out, dtype):
    base = model()
    base["w"][0, :2] = -np.inf, np.finfo("f4").min
    with np.errstate(over="ignore"):
        copy = {name: one.astype(dtype) if one.ndim else one for name, one in base.items()}
    write_delta(saved("copy", copy), saved("base", base), out, DeltaRules("int4"))
    assert not any(one.any() for one in load(out).values())


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_residual_is_only_the_quantization_error(saved, out, tmp_path, encoding):
    base, weights = model(), model(seed=1)
    files, residual = (saved("trained", weights), saved("base", base)), None
    sent = np.zeros(base["w"].shape)
    for number in range(1, 5):
        following = tmp_path / f"residual-{number}"
        write_delta(*files, out, DeltaRules(encoding), residual=residual, next_residual=following)
        sent, residual = sent + load(out)["w"], following
        kept, _ = raw(residual)
        assert list(kept) == ["w"]
        assert 0 < np.abs(kept["w"]).max() < 0.5
        np.testing.assert_allclose(sent + kept["w"], number * minus(weights, base), atol=2e-6)


def test_residual_of_other_tensors_is_ignored(saved, out, tmp_path):
    files = saved("trained", model(seed=1)), saved("base", model())
    plain = write_delta(*files, out, DeltaRules("int4")).read_bytes()
    empty = tmp_path / "residual"
    write_delta(*files, out, DeltaRules("int4", buffers=["*"]), next_residual=empty)
    assert ENCODING not in raw(out)[1]
    for residual in (empty, saved("other", {"w": np.ones(3, "f4")})):
        assert write_delta(*files, out, DeltaRules("int4"), residual=residual).read_bytes() == plain


@pytest.mark.parametrize(
    ("mark", "holds_deltas", "is_subtracted"),
    [({}, True, False), (DELTAS, False, False), ({"gradsharding.content": "Weights"}, True, True)],
)
def test_mark_overrides_holds_deltas(saved, out, mark, holds_deltas, is_subtracted):
    files = saved("trained", model(), mark), saved("base", model())
    write_delta(*files, out, DeltaRules("int8", holds_deltas=holds_deltas))
    assert load(out)["w"].any() != is_subtracted


def test_selection_and_extra_integers(saved, out):
    weights = model(seed=1) | {"head": np.ones(3), "position_ids": np.arange(3)}
    del weights["b"]
    files = saved("trained", weights), saved("base", model())
    with pytest.raises(UpdateError, match=r"missing.*'b'.*unexpected.*'head'"):
        write_delta(*files, out, DeltaRules("int8"))
    with pytest.warns(ModelWarning, match="position_ids"):
        write_delta(
            *files, out, DeltaRules("int8", is_selected=lambda name: name not in ("b", "head"))
        )
    assert load(out).keys() == model().keys() - {"b"}


def test_quantized_layers_stay_verbatim(saved, out):
    layer = {"l.qweight": np.ones(4096, "i4"), "l.scales": np.ones(4096, "f2")}
    base = saved("base", layer | model())
    for path in (
        write_delta(base, base, out, DeltaRules("int4")),
        save_update(load(base), out.with_stem("b"), num_examples=1, as_delta=base, encoding="int4"),
    ):
        assert all(raw(path)[0][name].tobytes() == one.tobytes() for name, one in layer.items())
    wider = saved("wider", layer | model() | {"l.scales": np.ones(4096, "f4")})
    with pytest.raises(UpdateError, match=r"F32 instead of F16.*'l.scales'"):
        write_delta(wider, base, out, DeltaRules("int4"))


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e300])
@pytest.mark.parametrize("encoding", [*ENCODINGS, "int1"])
def test_bad_value_is_named_and_leaves_no_file(saved, out, tmp_path, encoding, value):
    weights = model("f8", 1)
    weights["w"].flat[TILE + 3] = value
    trained, base = saved("trained", weights), saved("base", model("f8"))
    with pytest.raises(NonFiniteDelta, match=f"'w'.*element {TILE + 3}"):
        write_delta(trained, base, out, DeltaRules(encoding), next_residual=tmp_path / "residual")
    with pytest.raises(UpdateError, match=f"'w'.*element {TILE + 3}"):
        save_update(weights, out, num_examples=1, as_delta=base, encoding=encoding)
    assert set(tmp_path.iterdir()) == {trained, base}


@pytest.mark.parametrize("encoding", ["int8", "int4", "int1"])
@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("base_dtype", FLOATS)
def test_kernels_and_numpy_write_equal_files(saved, out, monkeypatch, dtype, base_dtype, encoding):
    weights, start = model(dtype, 1), model(base_dtype)
    weights["w"].flat[TILE + 3] = start["w"].flat[TILE + 3] = -np.inf
    files, results = (saved("trained", weights), saved("base", start), out), []
    for kernels in ("auto", "numpy"):
        monkeypatch.setenv("GRADSHARDING_KERNELS", kernels)
        left = out.with_name(kernels)
        first = write_delta(*files, DeltaRules(encoding), next_residual=left).read_bytes()
        write_delta(*files, DeltaRules(encoding), residual=left, next_residual=left)
        results.append(hash((first, out.read_bytes(), left.read_bytes())))
    assert results[0] == results[1]


def test_invalid_choice_of_kernels_is_named(saved, out, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_KERNELS", "fast")
    with pytest.raises(UpdateError, match="GRADSHARDING_KERNELS is 'fast'"):
        write_delta(saved("a", model()), saved("base", model()), out, DeltaRules("int8"))


def test_encoding_argument_is_validated(saved, out):
    with pytest.raises(UpdateError, match=r"'Int8'.*'int8'"):
        save_update(model(), out, num_examples=1, as_delta=saved("a", model()), encoding="Int8")
    with pytest.raises(UpdateError, match="as_delta"):
        save_update(model(), out, num_examples=1, encoding="bf16")


def test_every_kind_of_update_gives_the_same_delta(saved, out, tmp_path):
    weights, base = model(seed=1), saved("base", model())
    folder, places = tmp_path / "folder", {}
    folder.mkdir()
    for number, names in enumerate((["w"], weights.keys() - {"w"}), 1):
        file = saved(f"folder/model-0000{number}-of-00002", {name: weights[name] for name in names})
        places |= dict.fromkeys(names, file.name)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": places}))
    np.savez(tmp_path / "weights.npz", **weights)
    results = set()
    for update in (weights, saved("file", weights), folder, tmp_path / "weights.npz"):
        with local_update(update, 7) as local:
            assert not local.is_encoded
            results.add(
                write_delta(
                    local.weights, base, out, DeltaRules("int8"), metadata=local.metadata
                ).read_bytes()
            )
    assert (len(results), locate(out).metadata["num_examples"]) == (1, "7")
    (folder / "adapter_config.json").write_text('{"peft_type": "LORA", "lora_alpha": 8, "r": 4}')
    with local_update(folder) as local:
        assert "lora_alpha" in local.metadata["gradsharding.config"]
    with local_update(weights) as local:
        assert "num_examples" not in {**local.model.metadata, **local.metadata}
    with local_update(out) as local:
        assert local.is_encoded
    with pytest.raises(UpdateError, match="conflicting num_examples"), local_update(out, 8):
        pass


def test_npy_update(saved, out, tmp_path):
    np.save(tmp_path / "update.npy", np.full(5000, 7, "f2"))
    write_delta(
        tmp_path / "update.npy",
        saved("base", {"array": np.zeros(5000, "f4")}),
        out,
        DeltaRules("int4"),
    )
    assert (load(out)["array"] == 7).all()


def test_memory_does_not_depend_on_the_model(saved, out, tmp_path):
    weights = {"w": np.ones((1, 4 << 20), "f4")}
    base, residual = saved("base", weights), tmp_path / "residual"
    write_delta(base, base, out, DeltaRules("int4"), next_residual=residual)
    tracemalloc.start()
    try:
        write_delta(base, base, out, DeltaRules("int4"), residual=residual, next_residual=residual)
        save_update(weights, out, num_examples=1, as_delta=base, encoding="int8")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < weights["w"].nbytes / 2
