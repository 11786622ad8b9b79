"""Checkpoints in the shapes that T5, MLX, VB-LoRA and multimodal models have."""

import json
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from gradsharding import sdk
from gradsharding._tools.session.arguments import UsageError
from gradsharding.cli import main
from gradsharding.errors import UpdateError
from gradsharding.formats.differences import difference

OUTPUT = "out.safetensors"
T5_BIAS = "decoder.block.0.layer.1.EncDecAttention.relative_attention_bias.weight"
BF16 = ml_dtypes.bfloat16


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def layers(value, *more):
    names = [*(f"layer.{number}.weight" for number in range(8)), *more]
    return {name: np.full((2, 2), value, "f4") for name in names}


def file(name, tensors):
    save_file(tensors, f"{name}.safetensors")
    return f"{name}.safetensors"


def means(path=OUTPUT):
    return {name: tensor.mean() for name, tensor in load_file(path).items()}


@pytest.mark.parametrize("order", [1, -1])
def test_published_t5_averages_with_its_fine_tuning(order):
    sdk.average([file("a", layers(1, T5_BIAS)), file("b", layers(3))][::order], OUTPUT)
    assert means() == dict.fromkeys(layers(0), 2)


def test_trained_position_bias_of_t5_is_required():
    trained = T5_BIAS.replace("1.EncDecAttention", "0.SelfAttention")
    with pytest.raises(UpdateError, match="SelfAttention"):
        sdk.average([file("a", layers(1, trained)), file("b", layers(3))], OUTPUT)


@pytest.mark.parametrize("order", [1, -1])
def test_error_names_the_option_that_omits_a_tensor(order, capsys):
    inputs = [file("a", layers(1, "old.bias")), file("b", layers(3))][::order]
    assert main(["average", *inputs, "-o", OUTPUT]) == 2
    assert "--exclude" in capsys.readouterr().err
    assert main(["average", *inputs, "-o", OUTPUT, "--exclude", "old.*"]) == 0
    assert means() == dict.fromkeys(layers(0), 2)


@pytest.mark.parametrize(("missing", "has_remedy"), [(1, True), (4, False)])
def test_round_advises_to_exclude_only_a_few_tensors(missing, has_remedy):
    expected = [(name, "F32", (2, 2)) for name in layers(0)]
    assert ("updates.tensors.exclude" in difference(expected[missing:], expected)) == has_remedy


def test_exclusion_adds_to_the_constants_that_are_omitted():
    inputs = [file("a", layers(1, "old", T5_BIAS)), file("b", layers(3))]
    assert sdk.average(inputs, OUTPUT, exclude=["old"]).warnings == ()
    assert means() == dict.fromkeys(layers(0), 2)


def test_exclusion_applies_to_the_base():
    base = file("base", layers(1, "old"))
    sdk.average([file("a", layers(2))], OUTPUT, base=base, content="Deltas", exclude=["old"])
    assert means() == dict.fromkeys(layers(0), 3)


def test_pattern_without_a_match_is_reported():
    (warning,) = sdk.average([file("a", layers(1))], OUTPUT, exclude=["weight"]).warnings
    assert warning.code == "SuspiciousSetting"
    assert "'weight'" in warning.message


@pytest.mark.parametrize(
    ("exclude", "error"),
    [("old", UsageError), ([1], UsageError), ([""], UsageError), (["*"], UpdateError)],
)
def test_invalid_exclusion_is_rejected(exclude, error):
    with pytest.raises(error, match="exclude") as raised:
        sdk.average([file("a", layers(1))], OUTPUT, exclude=exclude)
    assert "spec." not in str(raised.value)


def mlx_adapter(name, value, kind="lora", **parameters):
    Path(name).mkdir()
    file(f"{name}/adapters", {"q_proj.lora_a": np.full((4, 2), value, "f4")})
    lora = {"rank": 2, "dropout": 0.0, "scale": 20.0} | parameters
    config = {"fine_tune_type": kind, "num_layers": 1, "lora_parameters": lora}
    Path(name, "adapter_config.json").write_text(json.dumps(config))
    return name


def test_mlx_adapters_with_different_scales_are_rejected():
    with pytest.raises(UpdateError, match=r"'lora_parameters\.scale'"):
        sdk.average([mlx_adapter("a", 1), mlx_adapter("b", 3, scale=2.0)], "out")


@pytest.mark.parametrize(("kind", "other"), [("lora", {"dropout": 0.1}), ("full", {"scale": 2})])
def test_mlx_adapter_keeps_its_file_name(kind, other):
    inputs = [mlx_adapter("a", 1, kind), mlx_adapter("b", 3, kind, **other)]
    file("a/0000100_adapters", {"q_proj.lora_a": np.zeros((4, 2), "f4")})
    sdk.average(inputs, "out")
    assert means("out/adapters.safetensors") == {"q_proj.lora_a": 2}


@pytest.mark.parametrize(
    ("name", "values", "is_warned"),
    [
        ("vblora_logits_A_topk_indices", ([0, 1], [0, 1], [8, 1]), True),
        ("num_layers.0.token_ids", ([0, 1], [8, 1]), True),
        ("vblora_logits_A_topk_indices", ([0, 1], [0, 1]), False),
        ("bn.num_batches_tracked", (0, 8), False),
        ("seen", ([0], [8]), False),
        ("router.expert_counts", ([0, 1], [8, 1]), False),
    ],
)
def test_integer_arrays_are_compared_unless_they_count(name, values, is_warned):
    inputs = [
        file(str(number), layers(1) | {name: np.array(value, "u1")})
        for number, value in enumerate(values)
    ]
    warnings = sdk.average(inputs, OUTPUT).warnings
    assert [warning.code for warning in warnings] == ["UnrelatedModels"] * is_warned
    assert all(name in warning.message for warning in warnings)


def test_excluded_indices_are_not_compared():
    inputs = [file(str(n), layers(1) | {"indices": np.array([n, 1], "u1")}) for n in range(2)]
    assert sdk.average(inputs, OUTPUT, exclude=["indices"]).warnings == ()


def multimodal_config(text, vision):
    return {
        "note": 'braces } in "text" {',
        "vision_config": {"rope": {}, "dtype": np.dtype(vision).name},
        "text_config": {"dtype": np.dtype(text).name},
        "dtype": np.dtype(text).name,
    }


@pytest.mark.parametrize("first", [(BF16, "f4"), ("f2", "f4"), ("f4", "f4")])
@pytest.mark.parametrize("module", ["vision_tower", "model.visual", "image_encoder"])
def test_component_keeps_its_own_dtype(first, module):
    dtypes = {
        "a": first,
        "b": (BF16, "f4"),
        "c": (BF16, "f4"),
        "d": (BF16, "f4"),
        "e": ("f4", "f4"),
    }
    for name, (text, vision) in dtypes.items():
        Path(name).mkdir()
        tensors = {
            "language_model.w": np.ones((8, 8), text),
            f"{module}.w": np.ones((2, 2), vision),
        }
        file(f"{name}/model", tensors)
        Path(name, "config.json").write_text(json.dumps(multimodal_config(text, vision)))
    sdk.average(list(dtypes), "out")
    assert Path("out/config.json").read_text() == json.dumps(multimodal_config(BF16, "f4"))
