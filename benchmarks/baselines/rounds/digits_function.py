"""The training of ``examples/flower_digits`` for ``join --function``, without Flower.

Run this file to save the initial model.
"""

from __future__ import annotations

from typing import Any

import torch
from flower_digits.task import create_model, fit, load_data
from safetensors.torch import save_model


def train(weights: dict[str, Any], site: Any) -> tuple[dict[str, Any], int, dict[str, float]]:
    """Do what the app's ClientApp does with its default config."""
    model = create_model()
    model.load_state_dict({name: torch.from_numpy(array) for name, array in weights.items()})
    data, _ = load_data(site.index, site.count)
    loss = fit(model, data, lr=0.05, epochs=1, round_=site.round)
    return model.state_dict(), len(data), {"loss": loss}


if __name__ == "__main__":
    torch.manual_seed(0)
    save_model(create_model(), "initial.safetensors")
