"""Run FedAvg, score each model on all held-out images, and save the last one."""

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from .task import accuracy, create_model, load_data

app = ServerApp()


def score(_round: int, arrays: ArrayRecord) -> MetricRecord:
    model = create_model()
    model.load_state_dict(arrays.to_torch_state_dict())
    _, held_out = load_data(partition=0, partitions=1)
    return MetricRecord({"accuracy": accuracy(model, held_out)})


@app.main()
def main(grid: Grid, context: Context) -> None:
    config = context.run_config
    torch.manual_seed(0)
    strategy = FedAvg(
        fraction_evaluate=config["fraction-evaluate"],
        min_train_nodes=config["min-nodes"],
        min_available_nodes=config["min-nodes"],
    )
    result = strategy.start(
        grid,
        ArrayRecord(create_model().state_dict()),
        num_rounds=config["num-server-rounds"],
        train_config=ConfigRecord({"lr": config["lr"]}),
        evaluate_fn=score,
    )
    torch.save(result.arrays.to_torch_state_dict(), "final_model.pt")
