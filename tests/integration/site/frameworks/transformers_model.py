"""Run by test_torch.py in the PyTorch environment.

``save`` writes a tiny multi-file model for each client. ``load`` compares the output with their mean.
"""

import sys
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

CLIENTS = ("a", "b")
CONFIG = LlamaConfig(
    vocab_size=64,
    hidden_size=32,
    intermediate_size=48,
    num_hidden_layers=2,
    num_attention_heads=4,
    num_key_value_heads=2,
)


def save(folder):
    for seed, client in enumerate(CLIENTS):
        torch.manual_seed(seed)
        LlamaForCausalLM(CONFIG).save_pretrained(folder / client, max_shard_size="24KB")


def load(folder):
    """The clients have weights 1 and 3."""
    mean, a, b = (
        AutoModelForCausalLM.from_pretrained(folder / name).state_dict()
        for name in ("mean", *CLIENTS)
    )
    assert mean.keys() == a.keys()
    for name, values in mean.items():
        expected = (a[name].double() + 3 * b[name].double()) / 4
        assert torch.equal(values, expected.to(values.dtype)), name
    sys.stdout.write(f"{len(mean)} tensors")


if __name__ == "__main__":
    {"save": save, "load": load}[sys.argv[1]](Path(sys.argv[2]))
