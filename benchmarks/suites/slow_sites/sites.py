"""The data and the training of the sites. A site's speed is emulated by sleeping."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from suites.slow_sites import network

if TYPE_CHECKING:
    from gradsharding.demo.training import Examples, Weights

FAST = tuple(f"fast-{i}" for i in range(1, 9))
SLOW = ("slow-1", "slow-2")
RARE_DIGITS = (8, 9)


@dataclass(frozen=True)
class Setting:
    """The workload. ``seconds`` is each policy's time budget, and ``step_seconds`` a fast site's speed."""

    seconds: int = 600
    seed: int = 0
    steps: int = 20
    batch: int = 16
    rate: float = 0.1
    step_seconds: float = 0.3
    slowdown: int = 5
    deadline_seconds: int = 14
    max_staleness: int = 4
    poll_seconds: float = 2


def split(examples: Examples) -> dict[str, Examples]:
    """Divide the rare digits among the slow sites, and the other digits among all sites."""
    is_rare = np.isin(examples.y, RARE_DIGITS)
    names = (*FAST, *SLOW)
    indices = dict(zip(names, np.array_split(np.flatnonzero(~is_rare), len(names)), strict=True))
    for name, rare in zip(SLOW, np.array_split(np.flatnonzero(is_rare), len(SLOW)), strict=True):
        indices[name] = np.concatenate([indices[name], rare])
    return {name: examples.take(own) for name, own in indices.items()}


def train(
    model: Weights,
    examples: Examples,
    site: str,
    number: int,
    setting: Setting,
    deadline: float = math.inf,
) -> tuple[Weights, int]:
    """Run SGD for round ``number``, and return the weights and the number of steps.

    After the first step, none starts that would end after ``deadline``, a Unix time.
    """
    random = np.random.default_rng([setting.seed, number, (*FAST, *SLOW).index(site)])
    step_seconds = setting.step_seconds * (setting.slowdown if site in SLOW else 1)
    weights, start, steps = dict(model), time.time(), 0
    while steps < setting.steps and (not steps or time.time() + step_seconds <= deadline):
        batch = examples.take(random.integers(len(examples), size=setting.batch))
        for name, gradient in network.gradients(weights, batch).items():
            weights[name] = weights[name] - setting.rate * gradient
        steps += 1
        # Sleeping until a fixed time keeps the machine's load out of a site's speed.
        time.sleep(max(0, start + steps * step_seconds - time.time()))
    return weights, steps
