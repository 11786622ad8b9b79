"""A tiny DeBERTa with LoRA. As a script, it saves and submits that model under FSDP2."""

import json
import sys

import torch
from peft import LoraConfig, get_peft_model
from transformers import DebertaV2ForSequenceClassification

from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site


def adapted(base, seed=0, modules_to_save=None, **options):
    torch.manual_seed(seed)
    model = DebertaV2ForSequenceClassification.from_pretrained(base, **options)
    config = LoraConfig(task_type="SEQ_CLS", r=2, modules_to_save=modules_to_save)
    return get_peft_model(model, config)


def take_part(model, arguments, batch=None):
    with Site(model, **arguments) as site:
        for _ in site.rounds():
            if batch is not None:
                model(batch)
            for parameter in model.parameters():
                if parameter.requires_grad:
                    parameter.detach().add_(0.01)
            site.submit(num_examples=1)


def main(base, start, arguments):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    torch.distributed.init_process_group("gloo")
    model = adapted(base)
    mesh = init_device_mesh("cpu", (2,))
    for module in (*model.deberta.encoder.layer, model):
        fully_shard(module, mesh=mesh)
    load_aggregate(model, start)
    with torch.no_grad():
        model(torch.tensor([[1, 2, 3]]))  # leaves the root's parameters unsharded
    save_update(model, "sharded.safetensors", num_examples=1)
    take_part(model, json.loads(arguments))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
