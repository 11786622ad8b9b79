"""Compare the named clients' adapters with their mean, using PEFT. Run by test_torch.py."""

import sys
import warnings

import torch
from huggingface_hub import hf_hub_download
from peft import PeftModel, get_peft_model_state_dict
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from gradsharding.torch import load_aggregate

NAME = "distilbert/distilgpt2"

model = AutoModelForCausalLM.from_pretrained(NAME)
left_out = set(load_file(file := hf_hub_download(NAME, "model.safetensors")))
with warnings.catch_warnings(action="error"):  # transformers declares these buffers obsolete
    left_out -= set(load_aggregate(model, file, strict=False))
assert left_out, "the Hub's file should have buffers that the model lacks"
assert all(name.endswith(".attn.bias") for name in left_out), left_out

mean = get_peft_model_state_dict(PeftModel.from_pretrained(model, "mean"))
clients = [load_file(f"{client}.safetensors") for client in sys.argv[1:]]
assert all(client.keys() == mean.keys() for client in clients)
for name, values in mean.items():
    expected = sum(client[name].double() for client in clients) / len(clients)
    assert torch.equal(values, expected.to(values.dtype)), name
for name, values in mean.items():
    if "lora_B" in name:
        assert values.any(), "the adapter was not trained"
    else:
        assert torch.allclose(clients[0][name], clients[1][name], atol=0.02), "different starts"
