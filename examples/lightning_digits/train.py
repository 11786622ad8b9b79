"""Train as one site of a trial, which sees only some of the ten digits."""

import os

import torch
from lightning import Trainer
from model import Classifier, held_out, images, labels
from torch.utils.data import DataLoader, TensorDataset

from gradsharding.training import federate

index = int(os.environ["GRADSHARDING_SITE_INDEX"])
count = int(os.environ["GRADSHARDING_SITE_COUNT"])
torch.manual_seed(index)
own = ~held_out & (labels % count == index)
loader = DataLoader(TensorDataset(images[own], labels[own]), batch_size=32, shuffle=True)
validation_loader = DataLoader(TensorDataset(images[held_out], labels[held_out]), batch_size=360)

trainer = Trainer(
    devices=1,
    # The sites of a trial share a working directory, and print to log files.
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
federate(trainer, steps=40)
trainer.fit(Classifier(), loader, validation_loader)
