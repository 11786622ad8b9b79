"""Sites that keep a personal head, and split their data when they are first called."""

import json
from functools import cache
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

NAMES = ["head", "body"]
np.random.seed(0)
client = ClientApp()
server = ServerApp()


@cache
def shares(is_global):
    generator = np.random if is_global else np.random.RandomState(0)
    return np.split(generator.permutation(30), 3)


def to_record(arrays, context):
    if context.run_config["is-list"]:
        return ArrayRecord(list(arrays.values()))
    return ArrayRecord({name: Array(array) for name, array in arrays.items()})


def load(message, context):
    """Prefer a head in the message to the site's own, as ``load_state_dict(strict=False)`` does."""
    *received, body = message.content["arrays"].to_numpy_ndarrays()
    (head,) = received or context.state["head"].to_numpy_ndarrays()
    return head, body


@client.train()
def train(message, context):
    partition = context.node_config.get(context.run_config["id-name"], 0)
    rows = shares(context.run_config["global-split"])[partition]
    head, body = load(message, context)
    head = head + rows[:2]
    context.state["head"] = ArrayRecord([head])
    arrays = to_record({"body": body + head}, context)
    metrics = MetricRecord({"num-examples": partition + 1})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    head, _ = load(message, context)
    metrics = MetricRecord({"num-examples": 1, "head": float(head.sum())})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


@server.main()
def main(grid, context):
    initial = to_record({name: np.zeros(2) for name in NAMES}, context)
    result = FedAvg().start(grid, initial, num_rounds=2)
    body = result.arrays.to_numpy_ndarrays()[-1]
    scores = [metrics["head"] for metrics in result.evaluate_metrics_clientapp.values()]
    Path("result.json").write_text(json.dumps([*body, *scores]))
