"""The output loads as the inputs did: its metadata, config and untrained tensors."""

import json
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file
from support.adapters import ADAPTER, LORA, diffusers_metadata, kohya_adapter, spectral_layers

from gradsharding import sdk
from gradsharding.cli import main
from gradsharding.errors import UpdateError

OUTPUT = "out.safetensors"
WEIGHT = {"weight": np.ones((4, 4), "f4")}


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def file(name, tensors, metadata=None):
    save_file(tensors, f"{name}.safetensors", metadata)
    return f"{name}.safetensors"


def folder(name, tensors=WEIGHT, config=b"{}", pooling=None):
    Path(name, "1_Pooling").mkdir(parents=True)
    file(f"{name}/model", tensors)
    Path(name, "config.json").write_bytes(config)
    if pooling is not None:
        Path(name, "1_Pooling/config.json").write_text(json.dumps(pooling))
    return name


def output_metadata():
    with safe_open(OUTPUT, "numpy") as opened:
        return opened.metadata()


@pytest.mark.parametrize("prefix", ["", "unet."])
def test_adapter_config_in_any_order_is_kept(prefix):
    first = diffusers_metadata(prefix, target_modules=["to_q", "to_k"]) | {"epoch": "1"}
    second = diffusers_metadata(prefix, target_modules=["to_k", "to_q"]) | {"epoch": "2"}
    inputs = [file("a", LORA, first), file("b", LORA, second)]
    assert sdk.average(inputs, OUTPUT).warnings == ()
    assert output_metadata()[ADAPTER] == first[ADAPTER]
    assert "epoch" not in output_metadata()


@pytest.mark.parametrize("prefix", ["", "unet."])
def test_different_lora_alpha_is_rejected(prefix):
    first = file("a", LORA, diffusers_metadata(prefix))
    second = file("b", LORA, diffusers_metadata(prefix, lora_alpha=4))
    with pytest.raises(UpdateError, match=f"'{prefix}lora_alpha'"):
        sdk.average([first, second], OUTPUT)


@pytest.mark.parametrize(
    "text", ["", "[]", "{", "[" * 5000, '{"r": ' + "[" * 900 + "]" * 900 + "}", '{"r": NaN}'],
    ids=["empty", "list", "cut", "deep", "deep field", "nan"],
)  # fmt: skip
def test_unreadable_adapter_config_fails_nothing(text):
    inputs = [file(name, LORA, {ADAPTER: text, "ss_network_args": text}) for name in "ab"]
    assert sdk.average(inputs, OUTPUT).warnings == ()


def test_adapter_with_its_config_in_the_header_needs_no_config_file():
    assert sdk.average([file("a", LORA, diffusers_metadata())], "out").warnings == ()


def test_oversized_adapter_config_is_reported():
    metadata = diffusers_metadata(target_modules=["to_q"] * 9000)
    (warning,) = sdk.average([file("a", LORA, metadata)], OUTPUT).warnings
    assert warning.code == "ConfigLeftOut"
    assert ADAPTER in warning.message


def test_base_gives_its_adapter_config():
    base = file("base", LORA, diffusers_metadata())
    sdk.average([file("a", LORA)], OUTPUT, base=base, content="Weights")
    assert output_metadata()[ADAPTER] == diffusers_metadata()[ADAPTER]


def test_alpha_of_any_layer_is_compared(capsys):
    inputs = [file("a", kohya_adapter([16] * 9)), file("b", kohya_adapter([16] * 8 + [4]))]
    assert main(["average", *inputs, "-o", OUTPUT]) == 0
    printed = " ".join("".join(capsys.readouterr()).split())
    assert "'layer8.alpha' is '16' in 'a.safetensors', but '4' in 'b.safetensors'" in printed


@pytest.mark.parametrize("dtype", [ml_dtypes.bfloat16, "f2", "f8"])
def test_equal_alphas_pass_in_any_dtype(dtype):
    inputs = [file("a", kohya_adapter([12.8])), file("b", kohya_adapter([12.8], dtype))]
    assert sdk.average(inputs, OUTPUT).warnings == ()


def test_tensor_that_is_only_named_alpha_is_a_weight():
    inputs = [file(str(value), LORA | {"gate.alpha": np.array(value, "f4")}) for value in (1, 3)]
    assert sdk.average(inputs, OUTPUT).warnings == ()
    assert load_file(OUTPUT)["gate.alpha"] == 2


@pytest.mark.parametrize(
    ("key", "first", "second", "is_warned"),
    [
        ("ss_network_alpha", "1", "1.0", False),
        ("ss_network_alpha", "1", "Dynamic", False),
        ("ss_network_alpha", "1", "16", True),
        ("ss_network_args", '{"conv_alpha": "4", "dropout": "0"}', '{"conv_alpha": 4}', False),
        ("ss_network_args", '{"conv_alpha": "4"}', '{"conv_alpha": "1"}', True),
        ("modelspec.prediction_type", "v", "epsilon", True),
    ],
)
def test_kohya_settings_are_kept_and_compared(key, first, second, is_warned):
    inputs = [file("a", LORA, {key: first}), file("b", LORA, {key: second})]
    codes = [warning.code for warning in sdk.average(inputs, OUTPUT).warnings]
    assert codes == ["ConfigMismatch"] * is_warned
    assert output_metadata()[key] == first


@pytest.mark.parametrize("others", [0, 1, 2])
def test_average_keeps_one_inputs_description_but_not_its_captions(others):
    description = {"config": '{"layers": 2}', "modelspec.license": "MIT"}
    captions = {"ss_tag_frequency": '{"ward 3": {"a private caption": 1}}'}
    inputs = [file("own", WEIGHT, description | captions), *[file("other", WEIGHT)] * others]
    sdk.average(inputs, OUTPUT)
    assert output_metadata().items() >= description.items()
    assert b"private caption" not in Path(OUTPUT).read_bytes()


def test_long_training_log_does_not_crowd_out_what_loaders_need():
    metadata = {"ss_datasets": "x" * 65_510, "ss_network_alpha": "16"}
    sdk.average([file("a", LORA, metadata)], OUTPUT)
    assert output_metadata()["ss_network_alpha"] == "16"


def test_optimizer_on_unnamed_arrays_warns():
    arrays = {"0": np.ones(4, "f4"), "1": np.ones(4, "f4")}
    options = {"base": file("base", arrays), "method": "FedAdam", "content": "Weights"}
    (warning,) = sdk.average([file("a", arrays)], OUTPUT, **options).warnings
    assert warning.code == "BuffersUnmatched"
    assert "buffers" not in warning.message  # the command has no such option


def test_optimizer_does_not_step_the_vectors_of_spectral_norm():
    options = {"base": file("base", spectral_layers(1)), "method": "FedAdam", "content": "Weights"}
    (warning,) = sdk.average([file("a", spectral_layers(3))], OUTPUT, **options).warnings
    assert warning.code == "SpectralNorm"
    assert "buffers" not in warning.message
    averaged = {name for name, values in load_file(OUTPUT).items() if (values == 3).all()}
    assert averaged == {
        "bn.running_var",
        "new.parametrizations.weight.0._u",
        "new.parametrizations.weight.0._v",
        "old.weight_u",
        "old.weight_v",
    }


@pytest.mark.parametrize("name", ["embeddings.position_ids", "bn.num_batches_tracked"])
@pytest.mark.parametrize("order", [1, -1])
def test_untrained_tensor_may_be_missing(name, order):
    published = file("a", WEIGHT | {name: np.arange(4)})
    tuned = file("b", {"weight": 3 * WEIGHT["weight"]})
    sdk.average([published, tuned][::order], OUTPUT)
    (weight,) = load_file(OUTPUT).values()
    assert (weight == 2).all()


@pytest.mark.parametrize("name", ["head.weight", "attn.bias", "mtp.fc.weight", "bn.running_var"])
def test_missing_weight_is_rejected(name):
    published = file("a", WEIGHT | {name: np.ones(4, "f4"), "position_ids": np.arange(4)})
    with pytest.raises(UpdateError, match=name):
        sdk.average([published, file("b", WEIGHT)], OUTPUT)


CONFIG = b'{"%s": "%s", "text_config": {"dtype": "%s"},\n "bnb_4bit_compute_dtype": "float16"}'


@pytest.mark.parametrize("field", [b"dtype", b"torch_dtype"])
@pytest.mark.parametrize(
    ("first", "stated"), [(ml_dtypes.bfloat16, b"float32"), ("f4", b"bfloat16")]
)
def test_config_states_the_dtype_that_mixed_inputs_elect(field, first, stated):
    config = CONFIG % (field, b"bfloat16", b"bfloat16")
    odd = folder("a", {"weight": WEIGHT["weight"].astype(first)}, config)
    sdk.average([odd, folder("b"), folder("c")], "out")
    assert Path("out/config.json").read_bytes() == CONFIG % (field, stated, stated)


@pytest.mark.parametrize(
    ("other", "is_warned"),
    [
        ({"pooling_mode": "cls"}, True),
        ({"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}, True),
        ({"pooling_mode": "mean", "include_prompt": False}, True),
        ({"pooling_mode_cls_token": False, "pooling_mode_mean_tokens": True}, False),
        ({"pooling_mode": ["mean"], "include_prompt": True}, False),
        ([], False),
        (None, False),
    ],
)
def test_pooling_is_compared_in_any_spelling(other, is_warned):
    inputs = [folder("a", pooling={"pooling_mode": "mean"}), folder("b", pooling=other)]
    codes = [warning.code for warning in sdk.average(inputs, "out").warnings]
    assert codes == ["ConfigMismatch"] * is_warned
