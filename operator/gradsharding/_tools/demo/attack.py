"""Compare aggregation methods when a minority of clients is malicious."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from gradsharding._shared.store import Bucket
from gradsharding._shared.update_key import update_key
from gradsharding._tools.demo import averaging, training
from gradsharding._tools.demo.averaging import Average
from gradsharding._tools.demo.federation import download, training_pool
from gradsharding._tools.demo.training import Examples, Schedule, Weights
from gradsharding.formats.serialize import to_safetensors

NO_ATTACK = "FedAvg, nobody attacks"
"""Label of the baseline curve. Labels are keys of ``demo --json`` and must not change."""

CLIPPED = "FedAvg, clipped"
"""Label of the curve with norm clipping."""

METHODS: Mapping[str, Mapping[str, Any]] = {
    "FedAvg": {"method": "FedAvg", "weighting": "Uniform"},
    "FedMedian": {"method": "FedMedian", "weighting": "Uniform"},
    "FedTrimmedAvg": {"method": "FedTrimmedAvg", "weighting": "Uniform", "beta": 0.3},
    "MultiKrum": {"method": "MultiKrum", "weighting": "Uniform", "byzantine": 3, "keep": 5},
    CLIPPED: {"method": "FedAvg", "weighting": "Uniform", "clipping": {"maxNorm": 1.0}},
}
"""A norm of 1.0 is about the size of an honest update in the first rounds."""


@dataclass(frozen=True, slots=True)
class Attack:
    """The first ``attackers`` clients reverse their update and scale it by ``boost``.

    ``alpha`` is the concentration of the Dirichlet split.
    """

    rounds: int = 8
    clients: int = 10
    attackers: int = 3
    boost: float = 4.0
    alpha: float = 1.0
    seed: int = 3
    shape: Sequence[int] = (64, 128, training.CLASSES)
    schedule: Schedule = field(default_factory=lambda: Schedule(epochs=2, batch=32, rate=0.2))


def reverse_update(base: Weights, update: Weights, boost: float) -> Weights:
    """Reverse the step from ``base`` to ``update`` and scale it by ``boost``."""
    factor = np.float32(boost)
    return {name: base[name] - factor * (update[name] - base[name]) for name in base}


def curves(attack: Attack, bucket: Bucket, average: Average) -> dict[str, list[float]]:
    """Return each method's test accuracy after every round. Raises RoundFailed and StoreError."""
    examples, test = training.load_digits(attack.seed)
    split = training.dirichlet_split(examples.y, attack.clients, attack.alpha, attack.seed)
    clients = [examples.take(indices) for indices in split]
    runs = {NO_ATTACK: (METHODS["FedAvg"], 0)} | {
        name: (aggregation, attack.attackers) for name, aggregation in METHODS.items()
    }
    found: dict[str, list[float]] = {}
    for name, (aggregation, attackers) in runs.items():
        shared = training.initial(attack.shape, attack.seed)
        accuracies = []
        for number in range(1, attack.rounds + 1):
            folder = f"attack/{len(found)}/{number}"
            section = dict(aggregation) | _base(bucket, folder, aggregation, shared)
            spec = averaging.round_spec(bucket, folder, attack.clients, section)
            for client, update in enumerate(_updates(attack, shared, clients, number)):
                sent = (
                    reverse_update(shared, update, attack.boost) if client < attackers else update
                )
                body = to_safetensors(sent, len(clients[client]))
                bucket.put(update_key(spec.updates.prefix, f"client-{client:02}"), body)
            averaging.run(spec, average)
            shared = download(bucket, spec.output.key)
            accuracies.append(training.accuracy(shared, test))
        found[name] = accuracies
    return found


def _base(
    bucket: Bucket, folder: str, aggregation: Mapping[str, Any], shared: Weights
) -> dict[str, Any]:
    """Upload the base model if clipping needs it, and return the extra ``aggregation`` fields."""
    if "clipping" not in aggregation:
        return {}
    key = f"{folder}/base.safetensors"
    bucket.put(key, to_safetensors(shared, 1))
    return {"base": {"key": key}}


def _updates(
    attack: Attack, shared: Weights, clients: Sequence[Examples], number: int
) -> list[Weights]:
    def train(client: int) -> Weights:
        seed = (attack.seed, number, client)
        return training.train(shared, clients[client], attack.schedule, seed)

    with training_pool() as pool:
        return list(pool.map(train, range(len(clients))))
