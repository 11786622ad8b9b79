"""A linear regression with message handlers. It depends on all that the bridge must preserve."""

import json
import os
import signal
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp, strategy

# Sorting puts block10 before block2, and equal shapes would hide that.
NAMES = [f"block{index}" for index in range(12)]
FEATURES = 2 * len(NAMES)
OPTIONS = {
    "FedAdagrad": {"eta": 0.05, "tau": 0.1},
    "FedProx": {"proximal_mu": 0.5},
    "FedYogi": {"eta": 0.05, "beta_1": 0.5, "tau": 0.1},
}


def data(partition):
    inputs = np.random.default_rng(partition).normal(size=(30 + 20 * partition, FEATURES))
    return inputs, inputs @ np.linspace(-1, 1, FEATURES)


def to_record(vector):
    blocks = np.split(vector.astype(np.float32), len(NAMES))
    return ArrayRecord({name: Array(block) for name, block in zip(NAMES, blocks, strict=True)})


def to_vector(record):
    return np.concatenate(record.to_numpy_ndarrays())


def loss(vector, partition):
    inputs, targets = data(partition)
    return float(np.mean((inputs @ vector - targets) ** 2))


def count_calls(message, context, call_next):
    counter = context.state.setdefault("counter", MetricRecord({"calls": 0}))
    counter["calls"] += 1
    return call_next(message, context)


client = ClientApp(mods=[count_calls])
server = ServerApp()


@client.train()
def train(message, context):
    config = message.content["options"]
    assert (type(config["scale"]), config["tag"]) == (float, b"\xff")
    partition = context.node_config["partition-id"]
    switch = Path(f"kill-{partition}-in-{config['server-round']}")
    if switch.exists():
        switch.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    inputs, targets = data(partition)
    start = vector = to_vector(message.content["model"])
    momentum = to_vector(context.state["momentum"]) if "momentum" in context.state else 0
    for _ in range(3):
        gradient = inputs.T @ (inputs @ vector - targets) / len(targets)
        momentum = 0.5 * momentum + gradient + config.get("proximal-mu", 0) * (vector - start)
        vector = vector - 0.05 * config["scale"] / config["server-round"] * momentum
    context.state["momentum"] = to_record(momentum)
    metrics = {
        "rows": len(targets),
        "train_loss": loss(vector, partition),
        "calls": context.state["counter"]["calls"],
    }
    if config["server-round"] == 2 and Path(f"spoil-{partition}").exists():
        del metrics["rows"]  # so that the site fails after it has saved the state
    content = RecordDict({"trained": to_record(vector), "metrics": MetricRecord(metrics)})
    return Message(content, reply_to=message)


@client.evaluate()
def evaluate(message, context):
    if context.run_config["fails"]:
        raise RuntimeError("no test set here")
    partition = context.node_config["partition-id"]
    metrics = {
        "rows": 5 + partition,
        "loss": loss(to_vector(message.content["model"]), partition),
        "round": message.content["options"]["server-round"],
    }
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)


@server.main()
def main(grid, context):
    name = context.run_config["strategy"]
    chosen = getattr(strategy, name)(
        fraction_train=context.run_config["fraction"],
        weighted_by_key="rows",
        arrayrecord_key="model",
        configrecord_key="options",
        **OPTIONS.get(name, {}),
    )

    def score(number, arrays):
        return MetricRecord({"loss": loss(to_vector(arrays), 9), "rounds": [number, number]})

    # Unseeded as in most apps, but too small to matter in a comparison.
    initial = np.random.default_rng().normal(scale=1e-9, size=FEATURES)
    result = chosen.start(
        grid,
        to_record(initial),
        num_rounds=context.run_config["rounds"],
        train_config=ConfigRecord({"scale": 1.0, "tag": b"\xff"}),
        evaluate_fn=score,
    )
    saved = {
        "model": to_vector(result.arrays).tolist(),
        "train": result.train_metrics_clientapp,
        "evaluate": result.evaluate_metrics_clientapp,
        "server": result.evaluate_metrics_serverapp,
    }
    Path("result.json").write_text(json.dumps(saved, default=dict))
