"""Tiny adapters and layers, with the names and metadata that their libraries give them."""

import json

import numpy as np

ADAPTER = "lora_adapter_metadata"
LORA = {"to_q.lora_A.weight": np.ones((4, 8), "f4"), "to_q.lora_B.weight": np.ones((8, 4), "f4")}


def diffusers_metadata(prefix="", **changes):
    config = {"peft_type": "LORA", "r": 4, "lora_alpha": 16, "target_modules": ["to_q"]} | changes
    return {ADAPTER: json.dumps({prefix + name: value for name, value in config.items()})}


def kohya_adapter(alphas, dtype="f4"):
    tensors = {}
    for number, alpha in enumerate(alphas):
        tensors[f"layer{number}.alpha"] = np.array(alpha, dtype)
        tensors[f"layer{number}.lora_down.weight"] = np.ones((4, 8), "f4")
    return tensors


def spectral_layers(value):
    """Both spellings of spectral norm, next to weight norm, pruning and BatchNorm."""
    names = """
        old.weight_orig old.weight_u old.weight_v
        new.parametrizations.weight.original
        new.parametrizations.weight.0._u new.parametrizations.weight.0._v
        normed.weight_g normed.weight_v pruned.weight_orig attention.pos_bias_u
        attention.pos_bias_v bn.running_var
    """
    return {name: np.full(4, value, "f4") for name in names.split()}
