"""Train one round privately: ``gradsharding join --exec "python train.py DATA ACCOUNTANT"``.

The trainer keeps nothing between runs but its accountant, so ``GRADSHARDING_RESET_STATE`` leaves
it nothing to discard.
"""

import argparse
import os
import sys
from pathlib import Path

import accountant
import dp_sgd
import numpy as np
import torch
from torch import nn

from gradsharding.torch import load_aggregate, save_update

# The site chooses these. None may depend on the round, the deadline, a config file or the records.
NOISE_MULTIPLIER = 2.0
MAX_GRAD_NORM = 1.0
SAMPLE_RATE = 0.1
STEPS = 20
LEARNING_RATE = 0.03


def network() -> nn.Module:
    """Build the model from the site's own code. The coordinator provides only the weights."""
    return nn.Linear(64, 10)


def train(model: nn.Module, inputs: torch.Tensor, labels: torch.Tensor) -> None:
    """Take exactly the steps that were charged."""
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
    model, optimizer = dp_sgd.make_private(model, optimizer, NOISE_MULTIPLIER, MAX_GRAD_NORM)
    for _ in range(STEPS):
        batch = dp_sgd.sample(len(labels), SAMPLE_RATE)
        optimizer.zero_grad()
        if batch.any():  # many models crash on an empty batch, which the coordinator would see
            scores = model(inputs[batch])
            loss = nn.functional.cross_entropy(scores, labels[batch], reduction="sum")
            loss.backward()
        optimizer.step()  # also for an empty batch, which must get its noise


def main() -> None:
    parser = argparse.ArgumentParser(description="Train one round with differential privacy.")
    parser.add_argument("data", type=Path, help="an .npz file with inputs and labels")
    parser.add_argument("accountant", type=Path, help="the file that accountant.py created")
    arguments = parser.parse_args()

    base = os.environ["GRADSHARDING_MODEL"]
    model = network()
    load_aggregate(model, base)
    with np.load(arguments.data) as data:
        inputs = torch.from_numpy(data["inputs"]).float()
        labels = torch.from_numpy(data["labels"]).long()

    # Charge first, so that a run also counts if it crashes, is stopped or its round is abandoned.
    try:
        epsilon = accountant.charge(arguments.accountant, NOISE_MULTIPLIER, SAMPLE_RATE, STEPS)
    except accountant.Refused as error:
        sys.exit(str(error))
    print(f"{arguments.accountant}: epsilon {epsilon:.2f} with this run")
    train(model, inputs, labels)

    # No metrics and no number of examples: they would have no noise.
    as_delta = base if os.environ["GRADSHARDING_CONTENT"] == "Deltas" else None
    save_update(model, os.environ["GRADSHARDING_UPDATE"], num_examples=None, as_delta=as_delta)


if __name__ == "__main__":
    main()
