"""Train a seeded series on digits with FedAvg, and record what each site would report."""

from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from gradsharding._tools.demo import training
from gradsharding._tools.demo.training import CLASSES, Examples, Schedule, Weights

ROUNDS = 14
FAULT_ROUNDS = range(4, 11)

Values = dict[str, dict[str, float]]
"""The values of one round, by metric and site."""


class Fault(NamedTuple):
    """A site that has wrong labels from a round on."""

    site: str
    round: int


@dataclass(frozen=True)
class Series:
    """The values of each round, and the fault if there is one."""

    rounds: list[Values]
    fault: Fault | None

    @property
    def loss_factor(self) -> float:
        """Return the factor by which the fault has raised the site's loss in its first round."""
        assert self.fault is not None
        site, number = self.fault
        return self.rounds[number - 1]["loss"][site] / self.rounds[number - 2]["loss"][site]


def train_series(seed: int) -> Series:
    """Draw the sites, their uneven data and the training settings. Odd seeds get a fault."""
    random = np.random.default_rng(seed)
    count = int(random.integers(3, 11))
    examples, _ = training.load_digits(seed)
    split = training.dirichlet_split(examples.y, count, random.choice([0.2, 0.5, 2]), seed)
    data = {f"site-{index}": examples.take(rows) for index, rows in enumerate(split)}
    schedule = Schedule(int(random.integers(1, 5)), 16, float(random.choice([0.05, 0.1, 0.3])))
    # Some trainers measure the model that they have received, and others the one that they send.
    measures_received = random.random() < 0.5
    fault = None
    if seed % 2:
        fault = Fault(str(random.choice(list(data))), int(random.choice(FAULT_ROUNDS)))

    model = training.initial((64, 32, CLASSES), seed)
    rounds = []
    for number in range(1, ROUNDS + 1):
        if fault is not None and number == fault.round:
            data[fault.site] = _mislabel(data[fault.site], random)
        trained = {
            site: training.train(model, own, schedule, (seed, number)) for site, own in data.items()
        }
        measured = dict.fromkeys(data, model) if measures_received else trained
        rounds.append(
            {
                "loss": {site: _loss(measured[site], data[site]) for site in data},
                "accuracy": {site: training.accuracy(measured[site], data[site]) for site in data},
            }
        )
        model = {
            name: sum(trained[site][name] * (len(data[site]) / len(examples)) for site in data)
            for name in model
        }
    return Series(rounds, fault)


def _mislabel(examples: Examples, random: np.random.Generator) -> Examples:
    """Give between a tenth and all of the examples a random label, or that of the next class."""
    is_wrong = random.random(len(examples)) < random.choice([0.1, 0.2, 0.5, 1])
    shift = 1 if random.random() < 0.5 else random.integers(1, CLASSES, size=len(examples))
    return replace(examples, y=np.where(is_wrong, (examples.y + shift) % CLASSES, examples.y))


def _loss(weights: Weights, examples: Examples) -> float:
    hidden = np.maximum(examples.x @ weights["layer1.weight"] + weights["layer1.bias"], 0)
    logits = hidden @ weights["layer2.weight"] + weights["layer2.bias"]
    own = logits[np.arange(len(examples)), examples.y]
    return float(np.mean(np.logaddexp.reduce(logits, axis=1) - own))
