"""Statistics and quantized tensors are recognized by the names that libraries give them."""

import pytest

from gradsharding.formats.tensor_roles import quantized, statistics

STATISTICS = {
    "torch": ["layer1.0.bn1.running_mean", "layer1.0.bn1.running_var", "running_var"],
    "keras 2": ["bn/moving_mean:0", "bn/moving_variance:0"],
    "keras 3": ["sequential/bn/moving_mean", "bn.moving_variance"],
    "linen": ["batch_stats.BatchNorm_0.mean", "state/batch_stats/BatchNorm_0/var"],
    "nnx": ["bn.mean", "bn.var", "block.bn.mean.value", "block.bn.var.value"],
}
TRAINED = [
    "bn.weight",
    "bn.num_batches_tracked",
    "bn/gamma:0",
    "params.BatchNorm_0.scale",
    "params.prior.mean",
    "params.prior.var",
    "policy.mean",
    "running_mean.weight",
    "encoder.not_running_mean",
    "value",
    "",
]


@pytest.mark.parametrize("library", STATISTICS)
def test_default_statistics(library):
    assert statistics([*STATISTICS[library], *TRAINED], None) == set(STATISTICS[library])


def test_patterns_replace_defaults():
    names = ["bn.running_var", "a.b.ema", "a.EMA", "ema"]
    assert statistics(names, ["*.ema"]) == {"a.b.ema"}
    assert statistics(names, []) == set()


SCHEMES = {
    "bitsandbytes 4-bit": {
        "weight": "U8",
        "weight.absmax": "U8",
        "weight.quant_map": "F32",
        "weight.nested_absmax": "F32",
        "weight.nested_quant_map": "F32",
        "weight.quant_state.bitsandbytes__nf4": "U8",
    },
    "bitsandbytes stored as BF16": {
        "weight": "BF16",
        "weight.absmax": "F32",
        "weight.quant_map": "F32",
        "weight.quant_state.bitsandbytes__fp4": "U8",
    },
    "bitsandbytes int8": {"weight": "I8", "SCB": "F32", "weight_format": "U8"},
    "GPTQ": {"qweight": "I32", "qzeros": "I32", "scales": "F16", "g_idx": "I32"},
    "AWQ": {"qweight": "I32", "qzeros": "I32", "scales": "F16"},
    "compressed-tensors packed": {
        "weight_packed": "I32",
        "weight_scale": "BF16",
        "weight_zero_point": "I32",
        "weight_shape": "I64",
    },
    "compressed-tensors int8": {"weight": "I8", "weight_scale": "F32", "input_scale": "F32"},
    "FP8 viewed as bytes": {"weight": "U8", "weight_scale_inv": "F32"},
    "MXFP4": {"down_proj_blocks": "U8", "down_proj_scales": "U8"},
    "quanto int8": {
        "weight._data": "I8",
        "weight._scale": "F16",
        "input_scale": "F16",
        "output_scale": "F16",
    },
    "quanto int4": {"weight._data._data": "U8", "weight._scale": "F16", "weight._shift": "F16"},
    "HQQ": {"W_q": "U8", "scale": "F16", "zero": "F16", "nbits": "I32", "shape": "I64"},
    "MLX": {"weight": "U32", "scales": "F16", "biases": "F16"},
    "AQLM": {"codes": "I16", "codebooks": "F16", "scales": "F16"},
    "ExLlamaV2": {"q_weight": "I32", "q_scale": "I32", "q_scale_max": "F16", "q_groups": "I16"},
    "torchao": {"_weight_qdata": "I8", "_weight_scale": "F32", "_weight_zero_point": "I8"},
    "Keras": {"kernel": "I8", "kernel_scale": "F32"},
}
ORDINARY = {
    "bias": "F16",
    "down_proj_bias": "F16",
    "lora_A.default.weight": "F32",
    "norm.weight": "F32",
    "norm.scale": "F32",
    "norm.num_batches_tracked": "I64",
    "attention.W_q": "F32",
    "attention.q_weight": "F32",
    "attention.scale": "F32",
    "attention.bias": "U8",
    "embeddings.position_ids": "I32",
    "fake_quant.weight": "F32",
    "fake_quant.weight_scale": "F32",
    "fake_quant.zero_point": "I32",
    "fake_quant.scale": "F32",
    "counts.weight": "I32",
}


@pytest.mark.parametrize("prefix", ["", "model.layers.0.mlp."])
@pytest.mark.parametrize("scheme", SCHEMES)
def test_quantized_selects_only_the_scheme(scheme, prefix):
    own = SCHEMES[scheme]
    tensors = [(prefix + name, dtype, (4, 4)) for name, dtype in (ORDINARY | own).items()]
    if scheme == "HQQ":  # it owns every tensor of its module but the bias
        tensors = [one for one in tensors if "down_proj" not in one[0]]
    assert quantized(tensors) == {prefix + name for name in own}


def test_ordinary_model_has_no_quantized_tensors():
    assert quantized((name, dtype, (4, 4)) for name, dtype in ORDINARY.items()) == set()


def test_packed_column_is_quantized_without_its_state():
    tensors = [("a.weight", "U8", (8, 1)), ("b.weight", "U8", (4, 2)), ("c.weight", "F32", (8, 1))]
    assert quantized(tensors) == {"a.weight"}
