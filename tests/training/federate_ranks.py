"""A site of two ranks, which trains in one series for each way to distribute a model.

Each rank saves what it ends with, in the working directory.
"""

import json
import os
import sys

import torch
import transformers
from accelerate import DistributedType
from accelerate.state import AcceleratorState, PartialState
from training.trainers import logged, make_trainer, texts
from transformers import AutoModelForCausalLM
from transformers.distributed import DistributedConfig

from gradsharding.training import federate


def allow_fsdp_on_cpus():
    """Make accelerate use its FSDP plugin, which it ignores on a machine without a GPU."""
    initialize = AcceleratorState.__init__

    def initialize_with_plugin(state, *arguments, fsdp_plugin=None, **options):
        initialize(state, *arguments, fsdp_plugin=fsdp_plugin, **options)
        if fsdp_plugin is not None:
            state.distributed_type = DistributedType.FSDP
            PartialState().distributed_type = DistributedType.FSDP
            state.fsdp_plugin = fsdp_plugin

    AcceleratorState.__init__ = initialize_with_plugin


def fsdp_settings():
    """Select FSDP2 as the Trainer guide does."""
    if transformers.__version__.startswith("4."):
        os.environ["FSDP_VERSION"] = "2"
        os.environ["FSDP_STATE_DICT_TYPE"] = "FULL_STATE_DICT"
        return {"fsdp": "full_shard auto_wrap"}
    return {"fsdp": True, "fsdp_config": {"version": 2}}


def take_part(kind, arguments, settings, **loading):
    model = AutoModelForCausalLM.from_pretrained("own", **loading)
    trainer = make_trainer(
        kind,
        model,
        eval_dataset=texts(4, seed=1),
        max_steps=4,
        gradient_accumulation_steps=2,
        logging_steps=1,
        ddp_find_unused_parameters=False,
        **settings,
    )
    federate(trainer, steps=2, lr_setting="lr", **arguments)
    trainer.train()
    trainer.save_model(f"{kind}/final")

    tensors = model.state_dict()
    sharded = {name for name, tensor in tensors.items() if hasattr(tensor, "full_tensor")}
    tensors |= {name: tensors[name].full_tensor() for name in sorted(sharded)}
    result = {
        "tensors": tensors,
        "is_sharded": bool(sharded),
        "wrapper": type(trainer.model_wrapped).__name__,
        "rates": list(logged(trainer, "learning_rate").values()),
        "losses": list(logged(trainer, "loss").values()),
    }
    torch.save(result, f"{kind}-{torch.distributed.get_rank()}.pt")


if __name__ == "__main__":
    series = json.loads(sys.argv[1])
    if "presharded" in series:
        config = DistributedConfig(fsdp_size=2)
        take_part("presharded", series["presharded"], {}, distributed_config=config)
    take_part("ddp", series["ddp"], {})
    allow_fsdp_on_cpus()
    take_part("fsdp2", series["fsdp2"], fsdp_settings() | {"save_strategy": "steps"})
    torch.distributed.destroy_process_group()
