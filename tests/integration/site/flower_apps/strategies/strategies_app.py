"""An app for either API whose server has code of its own.

The variable ``BASE`` names Flower's strategy, and ``TRAITS`` lists what the app adds to it. Unlike the
run config, they may change when a trial resumes.
"""

import json
import os
import pickle
import sys
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerConfig
from flwr.server import strategy as old
from flwr.server.compat import start_grid
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as new

TRAITS = os.environ["TRAITS"].split()
BASE = getattr(old if "legacy" in TRAITS else new, os.environ.get("BASE", "FedAvg"))
INITIAL = [np.zeros(2, np.float32), np.ones(2, np.float32)]
seen = {"models": {}, "checkpoints": {}, "sites": {}, "lr": {}, "steps": {}}


class Site(NumPyClient):
    def __init__(self, context):
        self.index = context.node_config["partition-id"]
        self.node = context.node_id

    def fit(self, parameters, config):
        step = config["lr"] * (1 + self.index**2)
        if "diverges" in TRAITS and self.index == 2:
            step = np.nan
        is_listed = str(self.node) in config.get("nodes", "").split()
        metrics = {"epsilon": 2.5 + self.index, "site": self.index, "listed": int(is_listed)}
        return [array + step for array in parameters], 10 + 20 * self.index, metrics

    def evaluate(self, parameters, config):
        if "diverges" in TRAITS and self.index == 2:
            raise RuntimeError("no test set")
        loss = float(parameters[0].sum()) + self.index
        return loss, 5 + self.index, {"loss": loss}


def train(message, context):
    model = message.content["arrays"].to_numpy_ndarrays()
    arrays, weight, metrics = Site(context).fit(model, message.content["config"])
    record = MetricRecord({**metrics, "num-examples": weight})
    return Message(RecordDict({"arrays": ArrayRecord(arrays), "metrics": record}), reply_to=message)


def evaluate(message, context):
    _, weight, metrics = Site(context).evaluate(message.content["arrays"].to_numpy_ndarrays(), {})
    record = MetricRecord({**metrics, "num-examples": weight})
    return Message(RecordDict({"metrics": record}), reply_to=message)


def largest(rows):
    if "bad-function" in TRAITS and "epsilon" in rows[0]:
        raise KeyError("accuracy")
    return {name: max(row[name] for row in rows) for name in rows[0]}


class Saving(BASE):
    """Saves after the sites' evaluation what it has remembered from their training."""

    def remember(self, number, arrays, metrics):
        self.latest = np.concatenate(arrays)
        seen["steps"][number] = float((arrays[0] - self.sent[0]).sum())
        seen["sites"][number] = sorted(row["site"] for row in metrics)
        seen["lr"][number] = self.lr

    def aggregate_evaluate(self, server_round, *results):
        if "full-disk" in TRAITS and server_round == 2:
            raise OSError("no room for the checkpoint")
        seen["checkpoints"][server_round] = self.latest.tolist()
        if "saves-best" in TRAITS and float(self.latest.sum()) < getattr(self, "best", np.inf):
            self.best = float(self.latest.sum())
            Path("best").write_text(str(server_round))
        return super().aggregate_evaluate(server_round, *results)


class MessageSaving(Saving):
    def configure_train(self, server_round, arrays, config, grid):
        if "stops-early" in TRAITS and server_round == 2 and seen["models"]:
            sys.exit(0)
        if "stops-early" in TRAITS and server_round == 3 and seen["models"]:
            grid.send_and_receive([])
        config["lr"] /= 2
        self.lr = config["lr"]
        self.sent = arrays.to_numpy_ndarrays()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        rows = [reply.content["metrics"] for reply in replies]
        self.remember(server_round, arrays.to_numpy_ndarrays(), rows)
        if "functions" not in TRAITS:
            Path("strategy.pickle").write_bytes(pickle.dumps(vars(self)))
        return arrays, metrics


class LegacySaving(Saving):
    lr = 1.0

    def configure_fit(self, server_round, parameters, client_manager):
        self.lr /= 2
        self.sent = parameters_to_ndarrays(parameters)
        instructions = super().configure_fit(server_round, parameters, client_manager)
        for _, instruction in instructions:
            instruction.config["lr"] = self.lr
        return instructions

    def aggregate_fit(self, server_round, results, failures):
        assert len({proxy.cid for proxy, _ in results}) == len(results)
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        arrays = parameters_to_ndarrays(parameters)
        if "nudges" in TRAITS and server_round == 3:
            arrays[1] = np.nextafter(arrays[1], np.float32(0))
        self.remember(server_round, arrays, [result.metrics for _, result in results])
        return ndarrays_to_parameters(arrays), metrics

    def evaluate(self, server_round, parameters):
        return super().evaluate(server_round, parameters)


def score(number, arrays, config):
    seen["models"][number] = np.concatenate(arrays).tolist()
    if "lowers-lr" in TRAITS and number == 1:
        config["lr"] /= 4
    if "timestamps" in TRAITS:
        config["sent"] = int(time.time()) + number
        config["folder"] = f"runs/12-00-0{number}"


def run_messages(grid, rounds, config):
    def function(replies, _weight_key):
        return MetricRecord(largest([reply["metrics"] for reply in replies]))

    options = {"num_nodes_to_select": 2} if BASE is new.MultiKrum else {}
    if "functions" in TRAITS:
        options |= {"train_metrics_aggr_fn": function, "evaluate_metrics_aggr_fn": function}
    strategy = (MessageSaving if "subclass" in TRAITS else BASE)(**options)
    result = strategy.start(
        grid,
        ArrayRecord(INITIAL),
        rounds,
        train_config=config,
        evaluate_fn=lambda number, arrays: score(number, arrays.to_numpy_ndarrays(), config),
    )
    return {"train": result.train_metrics_clientapp, "evaluate": result.evaluate_metrics_clientapp}


def run_legacy(grid, rounds, config):
    def function(pairs):
        weights = np.array([weight for weight, _ in pairs])
        return {**largest([metrics for _, metrics in pairs]), "weights": weights}

    strategy = (LegacySaving if "subclass" in TRAITS else BASE)(
        initial_parameters=ndarrays_to_parameters(INITIAL),
        on_fit_config_fn=lambda _: {**config, "nonce": os.urandom(4).hex()},
        evaluate_fn=lambda number, arrays, _: score(number, arrays, config),
        fit_metrics_aggregation_fn=function,
        evaluate_metrics_aggregation_fn=function,
    )
    history = start_grid(grid=grid, strategy=strategy, config=ServerConfig(rounds))
    history.metrics_distributed_fit.pop("weights", None)
    _, weights = history.metrics_distributed.pop("weights")[-1]
    assert isinstance(weights, np.ndarray)
    return {
        "train": by_round(history.metrics_distributed_fit),
        "evaluate": by_round(history.metrics_distributed),
        "losses": dict(history.losses_distributed),
    }


def by_round(history):
    rounds = {}
    for name, values in history.items():
        for number, value in values:
            rounds.setdefault(number, {})[name] = value
    return rounds


server = ServerApp()
if "legacy" in TRAITS:
    client = ClientApp(lambda context: Site(context).to_client())
else:
    client = ClientApp()
    client.train()(train)
    client.evaluate()(evaluate)


@server.main()
def main(grid, context):
    config = ConfigRecord({"lr": 1.0, "nodes": " ".join(map(str, grid.get_node_ids()))})
    config["first-node"] = min(grid.get_node_ids())
    run = run_legacy if "legacy" in TRAITS else run_messages
    result = run(grid, context.run_config["rounds"], config)
    Path("result.json").write_text(json.dumps(result | seen, default=dict))
