"""One of two ranks of a Lightning site. ``test_lightning.py`` starts it."""

import json
import sys

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, DistributedSampler
from training.lightning_sites import BATCH, QUIET, Validating, examples, loader

from gradsharding.training import federate

module = Validating()
saver = ModelCheckpoint("saved", monitor="step", save_last=True)  # prefers the first, local model
settings = QUIET | {"enable_checkpointing": True, "callbacks": [saver]}
trainer = lightning.Trainer(**settings, devices=2, strategy="ddp")
federate(trainer, steps=3, **json.loads(sys.argv[1]))
sampler = DistributedSampler(examples(), 2, trainer.global_rank, shuffle=False)
trainer.fit(module, DataLoader(examples(), BATCH // 2, sampler=sampler), loader(8, seed=5))
torch.save(module.net.state_dict(), f"rank-{trainer.global_rank}.pt")
