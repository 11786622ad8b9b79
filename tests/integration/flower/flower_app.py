"""Run a Flower app with Flower's FedAvg, then with StoreStrategy. Run by test_flower.py.

Usage: ``python flower_app.py ENDPOINT BUCKET COMMAND RESULTS``

The client app is unaware of the store. Like many apps, it accesses arrays by position.
"""

import json
import sys
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import Server, SimpleClientManager
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from local_grid import LocalGrid, run_locally

from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.flower import Place, StoreMod, StoreStrategy

ENDPOINT, BUCKET, COMMAND, RESULTS = sys.argv[1:]
place = Place(ENDPOINT, BUCKET, "us-east-1")
client_app = ClientApp(mods=[StoreMod(place)])
server_app = ServerApp()


def initial():
    """Build twelve layers, so that their names (0, 1, 10, 11, 2, ...) sort out of order."""
    random = np.random.default_rng(1)
    return ArrayRecord(
        [random.standard_normal((1 + i, 7), dtype=np.float32) for i in range(11)]
        + [np.array(0.5, np.float32)]
    )


@client_app.train()
def train(message, context):
    assert set(message.content) == {"arrays", "config"}
    node, config = context.node_config["partition-id"], message.content["config"]
    random = np.random.default_rng([node, config["server-round"]])
    layers = message.content["arrays"].to_numpy_ndarrays()
    layers = [
        np.asarray(one + config["rate"] * random.standard_normal(one.shape), np.float32)
        for one in layers
    ]
    assert [len(one) for one in layers if one.ndim] == list(range(1, 12))
    if node == config["spoiled"]:
        layers[3] = np.full_like(layers[3], np.nan)
    if node < config["mute"]:
        raise RuntimeError("this client fails")
    examples = 10 + 7 * node + (0.5 if node == config["halved"] else 0)
    loss = float("nan") if node == config["spoiled"] else float(np.abs(layers[0]).sum())
    metrics = MetricRecord({"num-examples": examples, "loss": loss})
    sent = ArrayRecord(layers[:11] if config["partial"] else layers)
    return Message(RecordDict({"arrays": sent, "metrics": metrics}), reply_to=message)


@client_app.evaluate()
def evaluate(message, context):
    layers = message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": 5, "size": float(sum(np.abs(x).sum() for x in layers))})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def config(**changes):
    return ConfigRecord(
        {"rate": 0.1, "spoiled": -1, "mute": 0, "halved": -1, "partial": False, **changes}
    )


def described(strategy, arrays, result):
    return {
        "layers": [layer.tolist() for layer in arrays.to_numpy_ndarrays()],
        "train": {r: dict(m) for r, m in result.train_metrics_clientapp.items()},
        "evaluate": {r: dict(m) for r, m in result.evaluate_metrics_clientapp.items()},
        "server": {r: dict(m) for r, m in result.evaluate_metrics_serverapp.items()},
        "key": getattr(strategy, "model_key", None),
        "held": len(result.arrays),
    }


def legacy_client(context: Context):
    return NumPyClient().to_client()


class LossyGrid(LocalGrid):
    """Loses every reply."""

    def push_messages(self, messages):
        super().push_messages(messages)
        return []


def failure_of(strategy, grid, **changes):
    try:
        strategy.start(grid, initial(), num_rounds=1, train_config=config(**changes))
    except RoundFailed as error:
        return [str(error.reason), error.message]
    return None


@server_app.main()
def main(grid, context):
    options = {"min_train_nodes": 3, "min_evaluate_nodes": 3, "min_available_nodes": 3}

    def stored(**more):
        return StoreStrategy(place, "flower", command=(COMMAND, "run"), **options, **more)

    def begin(strategy, *arrays, **changes):
        return strategy.start(
            grid,
            *arrays,
            num_rounds=2,
            train_config=config(**changes),
            evaluate_fn=lambda _, now: MetricRecord({"first": float(now["0"].numpy()[0, 0])}),
        )

    report = {}
    plain = FedAvg(**options)
    result = begin(plain, initial())
    report["plain"] = described(plain, result.arrays, result)
    runs = {"spoiled": {"spoiled": 2}, "halved": {"halved": 1}, "partial": {"partial": True}}
    for name, changes in {"stored": {}, **runs}.items():
        strategy = stored()
        result = begin(strategy, initial(), **changes)
        report[name] = described(strategy, result.arrays, result)
    optimizer = {"method": "FedAdam", "serverLearningRate": 0.05}
    strategy = stored(initial_model=report["stored"]["key"], aggregation=optimizer)
    result = begin(strategy)
    report["adam"] = described(strategy, strategy.download(), result)
    strategy = stored(initial_model=report["stored"]["key"], fraction_train=0.0)
    result = strategy.start(grid, num_rounds=1)
    report["untrained"] = described(strategy, strategy.download(), result)
    for again, arrays in ((strategy, [initial()]), (stored(), [])):
        try:
            begin(again, *arrays)
        except ResourceError as error:
            report.setdefault("refused", []).append(str(error))
    report["failed"] = failure_of(stored(min_updates=3), grid, spoiled=1)
    report["mute"] = failure_of(stored(), grid, mute=3)
    report["silent"] = failure_of(stored(), LossyGrid(client_app, 3), mute=3)
    legacy_app = ClientApp(client_fn=legacy_client, mods=[StoreMod(place)])
    report["legacy"] = failure_of(stored(), LocalGrid(legacy_app, 3))
    strategy = stored()
    result = strategy.start(LossyGrid(client_app, 3), initial(), 1, train_config=config())
    report["lossy"] = described(strategy, result.arrays, result)
    strategy = stored()
    result = strategy.start(
        grid, initial(), 3, train_config=config(), should_stop=lambda number, _: number == 2
    )
    report["stopped"] = described(strategy, result.arrays, result)
    try:
        Server(client_manager=SimpleClientManager(), strategy=stored()).fit(1, None)
    except ResourceError as error:
        report["legacy server"] = str(error)
    Path(RESULTS).write_text(json.dumps(report))


if __name__ == "__main__":
    run_locally(server_app, client_app, nodes=3)
