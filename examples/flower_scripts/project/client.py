"""Fit a linear regression to one site's data: python client.py PARTITION."""

import sys

import flwr as fl
import numpy as np


class Regression(fl.client.NumPyClient):
    def __init__(self, partition: int) -> None:
        self.inputs = np.random.default_rng(partition).normal(size=(30 + 20 * partition, 4))
        self.targets = self.inputs @ [1, 2, 3, 4]
        self.velocity = np.zeros(4)

    def get_parameters(self, config: dict) -> list:  # noqa: ARG002 - Flower passes it by name
        return [np.zeros(4)]

    def fit(self, parameters: list, config: dict) -> tuple:
        (weights,) = parameters
        errors = self.inputs @ weights - self.targets
        self.velocity = 0.2 * self.velocity + self.inputs.T @ errors / len(errors)
        return [weights - config["lr"] * self.velocity], len(errors), {}

    def evaluate(self, parameters: list, _config: dict) -> tuple:
        errors = self.inputs @ parameters[0] - self.targets
        return float(np.mean(errors**2)), len(errors), {"error": float(abs(errors).max())}


if __name__ == "__main__":
    client = Regression(int(sys.argv[1]))
    fl.client.start_client(server_address="127.0.0.1:8080", client=client.to_client())
