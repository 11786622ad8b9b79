"""Average the clients' models for three rounds, and save each model and the history."""

import json
from pathlib import Path

import flwr as fl
import numpy as np

CONFIG = fl.server.ServerConfig(num_rounds=3)


class SavingFedAvg(fl.server.strategy.FedAvg):
    def aggregate_fit(self, server_round: int, results: list, failures: list) -> tuple:
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        np.savez(f"round-{server_round}.npz", *fl.common.parameters_to_ndarrays(parameters))
        return parameters, metrics


def largest_error(results: list) -> dict:
    return {"largest_error": max(metrics["error"] for _, metrics in results)}


def create_strategy() -> SavingFedAvg:
    return SavingFedAvg(
        on_fit_config_fn=lambda number: {"lr": 0.6 / number},
        evaluate_metrics_aggregation_fn=largest_error,
    )


def save(history: fl.server.History) -> None:
    scores = {"loss": history.losses_distributed, **history.metrics_distributed}
    Path("history.json").write_text(json.dumps(scores))


if __name__ == "__main__":
    history = fl.server.start_server(
        server_address="127.0.0.1:8080", config=CONFIG, strategy=create_strategy()
    )
    save(history)
