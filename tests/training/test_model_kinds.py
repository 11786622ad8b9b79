"""Models whose tensors are wrapped, quantized, lazy, or named differently in their files."""

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from gradsharding import numpy as arrays
from gradsharding.errors import UpdateError
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site

SIZES = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}
EMBEDDINGS = {
    "frozen": {},
    "modules_to_save": {"modules_to_save": ["embed_tokens", "lm_head"]},
    "trainable_tokens": {"trainable_token_indices": [32, 33]},
    "targeted": {"target_modules": ["q_proj", "embed_tokens"]},
}


def layers(seed):
    torch.manual_seed(seed)
    return torch.nn.Sequential(*(torch.nn.Linear(16, 16, bias=False) for _ in range(3)))


def fp8_layers(seed):
    float8 = pytest.importorskip("torchao.float8")
    config = float8.Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
    return float8.convert_to_float8_training(layers(seed), config=config)


def llama(*, is_tied=False):
    config = transformers.LlamaConfig(vocab_size=32, tie_word_embeddings=is_tied, **SIZES)
    return transformers.LlamaForCausalLM(config)


def resized_lora(seed, embeddings, *, is_tied=False, is_added=False):
    """Return the same base model each time, with other new rows and another adapter."""
    torch.manual_seed(0)
    model = llama(is_tied=is_tied)
    torch.manual_seed(seed)
    model.resize_token_embeddings(34, mean_resizing=False)
    config = peft.LoraConfig(r=2, **{"target_modules": ["q_proj"]} | EMBEDDINGS[embeddings])
    if not is_added:
        return peft.get_peft_model(model, config)
    model.add_adapter(config)
    return model


def adapter_of(model):
    """Return what ``save_pretrained`` writes when it finds that the vocabulary has changed."""
    prefix = "" if isinstance(model, peft.PeftModel) else "base_model.model."
    tensors = peft.get_peft_model_state_dict(model, save_embedding_layers=True)
    return {prefix + name: tensor.clone() for name, tensor in tensors.items()}


@torch.no_grad()
def train(model):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.add_(1)


def take_part(model, series):
    with Site(model, **series.arguments("north")) as site:
        for _ in site.rounds():
            train(model)
            site.submit(num_examples=1)


def saved(model, folder):
    return save_update(model, folder / "update.safetensors", num_examples=1)


def assert_equal(tensors, expected):
    torch.testing.assert_close(dict(tensors), dict(expected), rtol=0, atol=0)


def test_site_exchanges_every_wrapped_weight(start_series):
    model = fp8_layers(seed=1)
    plain = layers(seed=0)
    series = start_series(plain, ["north"], 1)
    take_part(model, series)
    train(plain)
    assert_equal(series.model(1), plain.state_dict())


def test_wrapped_weights_are_tied_only_if_they_share_memory(tmp_path):
    model = fp8_layers(seed=1)
    plain = layers(seed=0)
    load_aggregate(model, saved(plain, tmp_path))
    assert_equal(load_file(saved(model, tmp_path)), plain.state_dict())
    model[2].weight = model[0].weight
    assert load_file(saved(model, tmp_path)).keys() == {"0.weight", "1.weight"}


def test_tensor_without_an_address_is_rejected(tmp_path):
    class Opaque(torch.Tensor):
        @classmethod
        def __torch_dispatch__(cls, function, types, arguments, options=None):
            return arguments[0]

    tensors = {name: torch.Tensor._make_wrapper_subclass(Opaque, (2, 2)) for name in "ab"}
    with pytest.raises(UpdateError, match=r"Opaque.*address"):
        saved(tensors, tmp_path)


def test_weights_that_torchao_quantized_are_rejected(tmp_path):
    quantization = pytest.importorskip("torchao.quantization")
    model = layers(seed=1)
    quantization.quantize_(model, quantization.Int8WeightOnlyConfig())
    with pytest.raises(UpdateError, match=r"0\.weight.*quantized"):
        load_aggregate(model, saved(layers(seed=0), tmp_path))
    with pytest.raises(UpdateError, match=r"0\.weight.*quantized"):
        saved(model, tmp_path)


@pytest.mark.parametrize("option", ["load_in_8bit", "load_in_4bit"])
def test_weights_and_quantized_codes_do_not_replace_each_other(option, tmp_path):
    pytest.importorskip("bitsandbytes")
    plain = llama()
    plain.save_pretrained(tmp_path / "plain")
    config = transformers.BitsAndBytesConfig(**{option: True})
    model = type(plain).from_pretrained(tmp_path / "plain", quantization_config=config)
    codes = saved(model, tmp_path)
    for strict in (True, False):
        with pytest.raises(UpdateError, match=r"floating-point values for .*down_proj"):
            load_aggregate(model, tmp_path / "plain", strict=strict)
        with pytest.raises(UpdateError, match=r"quantized values for .*down_proj"):
            load_aggregate(plain, codes, strict=strict)
    assert_equal(model.state_dict(), load_file(codes))
    load_aggregate(model, codes)


def test_weights_do_not_replace_scaled_fp8_codes(tmp_path):
    model = layers(seed=1).to(torch.float8_e4m3fn)
    file = saved(layers(seed=0), tmp_path)
    load_aggregate(model, file)  # without a scale, the cast only rounds
    model[1].register_buffer("weight_scale_inv", torch.ones(1))
    with pytest.raises(UpdateError, match=r"1\.weight.*quantized"):
        load_aggregate(model, file, strict=False)


def test_weights_do_not_replace_quantized_arrays(tmp_path):
    tree = {"weight": torch.ones(2, 2, dtype=torch.int8).numpy(), "scale": torch.ones(2).numpy()}
    with pytest.raises(UpdateError, match="quantized"):
        arrays.load_aggregate(tree, saved({"weight": torch.ones(2, 2)}, tmp_path), strict=False)


def test_counter_may_be_stored_as_a_float(tmp_path):
    model = torch.nn.BatchNorm1d(2)
    tensors = model.state_dict() | {"num_batches_tracked": torch.tensor(3.0)}
    load_aggregate(model, saved(tensors, tmp_path))
    assert model.num_batches_tracked == 3


def test_lazy_module_needs_one_batch_first(start_series, tmp_path):
    plain = torch.nn.Linear(3, 2)
    model = torch.nn.LazyLinear(2)
    series = start_series(plain, ["north"], 1)
    with pytest.raises(UpdateError, match=r"weight.*lazy"):
        saved(model, tmp_path)
    with pytest.raises(UpdateError, match=r"weight.*lazy"):
        load_aggregate(model, saved(plain, tmp_path))
    with pytest.raises(UpdateError, match=r"weight.*lazy"):
        take_part(model, series)

    model(torch.ones(3))
    take_part(model, series)
    train(plain)
    assert_equal(series.model(1), plain.state_dict())


@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
@pytest.mark.parametrize("is_added", [False, True], ids=["get_peft_model", "add_adapter"])
@pytest.mark.parametrize("is_tied", [False, True], ids=["untied", "tied"])
@pytest.mark.parametrize("embeddings", EMBEDDINGS)
def test_adapter_with_resized_embeddings(embeddings, is_tied, is_added, tmp_path):
    source = resized_lora(1, embeddings, is_tied=is_tied, is_added=is_added)
    model = resized_lora(2, embeddings, is_tied=is_tied, is_added=is_added)
    initial = tmp_path / "adapter_model.safetensors"
    save_file(adapter_of(source), initial)

    load_aggregate(model, initial)
    assert_equal(adapter_of(model), adapter_of(source))
    train(model)
    assert_equal(load_file(saved(model, tmp_path)), adapter_of(model))

    delta = save_update(model, tmp_path / "delta.safetensors", num_examples=1, as_delta=initial)
    load_aggregate(source, delta, as_delta=True)
    torch.testing.assert_close(adapter_of(source), adapter_of(model))


def test_site_trains_an_adapter_with_resized_embeddings(start_series):
    source = resized_lora(1, "modules_to_save")
    series = start_series(adapter_of(source), ["north"], 1)
    take_part(resized_lora(2, "modules_to_save"), series)
    train(source)
    assert_equal(series.model(1), adapter_of(source))


def test_llava_loads_and_repeats_its_saved_folder(tmp_path):
    torch.manual_seed(0)
    config = transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(image_size=8, patch_size=4, **SIZES),
        text_config=transformers.LlamaConfig(vocab_size=32, **SIZES),
        image_token_index=1,
    )
    source = transformers.LlavaForConditionalGeneration(config)
    source.save_pretrained(tmp_path / "own")
    model = transformers.LlavaForConditionalGeneration(config)
    load_aggregate(model, tmp_path / "own")
    assert_equal(model.state_dict(), source.state_dict())
    assert_equal(load_file(saved(model, tmp_path)), load_file(tmp_path / "own/model.safetensors"))


def test_backbone_loads_into_a_model_with_a_tied_head(tmp_path):
    source = llama(is_tied=True)
    source.model.save_pretrained(tmp_path)
    model = llama(is_tied=True)
    load_aggregate(model, tmp_path)
    assert_equal(model.state_dict(), source.state_dict())
