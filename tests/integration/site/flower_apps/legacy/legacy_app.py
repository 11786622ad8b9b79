"""A linear regression with a ``NumPyClient``, whose model is a list of twelve arrays."""

import json
from pathlib import Path

import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig, strategy

INITIAL = np.split(np.linspace(0, 0.1, 24, dtype=np.float32), 12)
OPTIONS = {
    "FedAvgM": {"server_momentum": 0.7, "initial_parameters": ndarrays_to_parameters(INITIAL)},
    "FedTrimmedAvg": {"beta": 0.4},
}


class Regression(NumPyClient):
    def __init__(self, partition):
        self.inputs = np.random.default_rng(partition).normal(size=(30 + 20 * partition, 24))
        self.targets = self.inputs @ np.linspace(-1, 1, 24)

    def get_parameters(self, config):
        return INITIAL

    def fit(self, parameters, config):
        vector = np.concatenate(parameters)
        errors = self.inputs @ vector - self.targets
        vector = vector - config["lr"] * self.inputs.T @ errors / len(errors)
        return np.split(vector, 12), len(errors), {"device": "cpu"}

    def evaluate(self, parameters, config):
        errors = self.inputs @ np.concatenate(parameters) - self.targets
        return float(np.mean(errors**2)), len(errors), {}


def client_fn(context):
    return Regression(context.node_config["partition-id"]).to_client()


def server_fn(context):
    models = {}

    def save(number, arrays, config):
        models[number] = np.concatenate(arrays).tolist()
        Path("result.json").write_text(json.dumps(models))

    name = context.run_config["strategy"]
    chosen = getattr(strategy, name)(
        on_fit_config_fn=lambda number: {"lr": 0.3 / number},
        evaluate_fn=save,
        **OPTIONS.get(name, {}),
    )
    return ServerAppComponents(strategy=chosen, config=ServerConfig(context.run_config["rounds"]))


client = ClientApp(client_fn)
server = ServerApp(server_fn=server_fn)
