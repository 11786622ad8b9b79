"""Run the server and three clients from one script."""

import flwr as fl
from client import Regression
from server import CONFIG, create_strategy, save


def client_fn(cid: str) -> fl.client.Client:
    return Regression(int(cid)).to_client()


if __name__ == "__main__":
    history = fl.simulation.start_simulation(
        client_fn=client_fn, num_clients=3, config=CONFIG, strategy=create_strategy()
    )
    save(history)
