"""Flower's FedAvg as an app for ``flwr run``."""

from typing import Any

from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from workload import SITES, Workload

client_app = ClientApp()
server_app = ServerApp()


def _record(model: dict[str, Any]) -> ArrayRecord:
    return ArrayRecord({name: Array(values) for name, values in model.items()})


@client_app.train()
def train(message: Message, context: Any) -> Message:
    """Return this site's update."""
    model = {name: array.numpy() for name, array in message.content["arrays"].items()}
    round_ = message.content["config"]["server-round"]
    update = Workload().train(context.node_config["site"], round_, model)
    content = {"arrays": _record(update), "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


@server_app.main()
def main(grid: Any, _context: Any) -> None:
    """Run the rounds without evaluation, which would send each model twice."""
    workload = Workload()
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=SITES, min_available_nodes=SITES)
    strategy.start(grid, _record(workload.initial()), num_rounds=workload.last_round)
