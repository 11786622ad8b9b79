"""Train and score the global model on one node's partition."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch import nn
from torch.utils.data import TensorDataset

from .task import accuracy, create_model, fit, load_data

app = ClientApp()


def received_model(message: Message) -> nn.Module:
    model = create_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return model


def own_data(context: Context) -> tuple[TensorDataset, TensorDataset]:
    return load_data(context.node_config["partition-id"], context.node_config["num-partitions"])


@app.train()
def train(message: Message, context: Context) -> Message:
    model = received_model(message)
    data, _ = own_data(context)
    config = message.content["config"]
    epochs = context.run_config["local-epochs"]
    loss = fit(model, data, config["lr"], epochs, config["server-round"])
    metrics = MetricRecord({"train_loss": loss, "num-examples": len(data)})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    model = received_model(message)
    _, data = own_data(context)
    metrics = MetricRecord({"accuracy": accuracy(model, data), "num-examples": len(data)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
