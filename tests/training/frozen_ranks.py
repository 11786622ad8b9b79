"""Tiny models with LoRA. As a script, it runs the named function under FSDP2."""

import json
import sys
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import DebertaV2ForSequenceClassification

from gradsharding.errors import UpdateError
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site


def adapted(base, seed=0, modules_to_save=None, **options):
    torch.manual_seed(seed)
    model = DebertaV2ForSequenceClassification.from_pretrained(base, **options)
    config = LoraConfig(task_type="SEQ_CLS", r=2, modules_to_save=modules_to_save)
    return get_peft_model(model, config)


def normalized(**options):
    torch.manual_seed(0)
    model = torch.nn.Sequential()
    model.add_module("linear", torch.nn.Linear(16, 16))
    model.add_module("norm", torch.nn.BatchNorm1d(16))
    return get_peft_model(model, LoraConfig(target_modules=["linear"], **options))


def take_part(model, arguments, batch=None):
    with Site(model, **arguments) as site:
        for _ in site.rounds():
            if batch is not None:
                model(batch)
            for parameter in model.parameters():
                if parameter.requires_grad:
                    parameter.detach().add_(0.01)
            site.submit(num_examples=1)


def save_and_submit(base, start, arguments):
    model = adapted(base)
    mesh = init_device_mesh("cpu", (2,))
    for module in (*model.deberta.encoder.layer, model):
        fully_shard(module, mesh=mesh)
    load_aggregate(model, start)
    with torch.no_grad():
        model(torch.tensor([[1, 2, 3]]))  # leaves the root's parameters unsharded
    save_update(model, "sharded.safetensors", num_examples=1)
    take_part(model, json.loads(arguments))


def train_batch_norm(arguments):
    """Take part in training mode and record the refusal, and then in eval mode."""
    mesh = init_device_mesh("cpu", (2,))
    batch = torch.randn(4, 16)
    try:
        take_part(fully_shard(normalized(), mesh=mesh), json.loads(arguments), batch)
    except UpdateError as error:
        Path(f"refusal-{torch.distributed.get_rank()}").write_text(str(error))
    model = fully_shard(normalized().eval(), mesh=mesh, reshard_after_forward=True)
    take_part(model, json.loads(arguments), batch)


if __name__ == "__main__":
    sys.modules["kernels"] = None  # or bitsandbytes looks for kernels on the Hub
    torch.distributed.init_process_group("gloo")
    globals()[sys.argv[1]](*sys.argv[2:])
    torch.distributed.destroy_process_group()
