"""Apply Flower's strategies to saved updates. test_against_flower.py runs this in Flower's venv.

Usage: ``python flower_strategies.py UPDATES.npz RESULTS.npz``
"""

import sys

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import (
    Bulyan,
    DifferentialPrivacyServerSideFixedClipping,
    FedAdagrad,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedMedian,
    FedTrimmedAvg,
    FedYogi,
    Krum,
    MultiKrum,
)
from flwr.supercore.task_identity import TaskIdentity


def replies(updates, weights):
    """Yield the updates as the messages that a Flower server receives."""
    for values, weight in zip(updates, weights, strict=True):
        arrays = ArrayRecord({"layer": Array(values)})
        content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": weight})})
        yield Message(content=content, dst_node_id=1, message_type="train")


# A Message needs a sender identity, which is unset outside a run.
TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
given = np.load(sys.argv[1])
weights = [int(weight) for weight in given["weights"]]
strategies = {
    "FedAvg": FedAvg(),
    "FedMedian": FedMedian(),
    "FedTrimmedAvg": FedTrimmedAvg(),
    "FedTrimmedAvg 0.4": FedTrimmedAvg(beta=0.4),
    "Krum": Krum(num_malicious_nodes=(len(weights) - 3) // 2),
    "MultiKrum": MultiKrum(
        num_malicious_nodes=(len(weights) - 3) // 2, num_nodes_to_select=(len(weights) + 1) // 2
    ),
    "Bulyan": Bulyan(num_malicious_nodes=(len(weights) - 3) // 4),
}
results = {}
for name, strategy in strategies.items():
    arrays, _ = strategy.aggregate_train(1, list(replies(given["updates"], weights)))
    results[name] = arrays["layer"].numpy()
# Five consecutive rounds, in which each client adds its scaled update to the current model.
servers = {
    "FedAvgM": FedAvgM(server_learning_rate=0.7, server_momentum=0.9),
    "FedAdagrad": FedAdagrad(eta=0.05),
    "FedAdam": FedAdam(eta=0.05),
    "FedYogi": FedYogi(eta=0.05),
}
for name, strategy in servers.items():
    arrays = ArrayRecord({"layer": Array(np.zeros_like(given["updates"][0]))})
    for number in range(1, 6):
        # What ``start`` and ``configure_train`` would set before a round.
        strategy.current_arrays = (
            arrays if name == "FedAvgM" else {"layer": arrays["layer"].numpy()}
        )
        moved = [arrays["layer"].numpy() + step / number for step in given["updates"]]
        arrays, _ = strategy.aggregate_train(number, list(replies(moved, weights)))
        results[f"{name} {number}"] = arrays["layer"].numpy()
# Clipping without noise, from a base of zeros.
clipping = DifferentialPrivacyServerSideFixedClipping(
    FedAvg(), noise_multiplier=0.0, clipping_norm=25.0, num_sampled_clients=len(weights)
)
clipping.current_arrays = ArrayRecord({"layer": Array(np.zeros_like(given["updates"][0]))})
arrays, _ = clipping.aggregate_train(1, list(replies(given["updates"], weights)))
results["clipping"] = arrays["layer"].numpy()
np.savez(sys.argv[2], **results)
