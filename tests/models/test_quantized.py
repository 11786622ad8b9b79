"""A frozen bitsandbytes NF4 layer below a trained head, as in QLoRA."""

import pytest
import torch
from bitsandbytes.nn import Linear4bit, Params4bit
from models import reference
from models.training import digits
from safetensors.torch import load_file

from gradsharding import sdk
from gradsharding.torch import save_update


def network(seed=0):
    """Build the model. It stays in training mode, in which no CPU repacks the weights."""
    torch.manual_seed(seed)
    frozen = Linear4bit(192, 64, bias=False, compute_dtype=torch.float32, quant_type="nf4")
    return torch.nn.Sequential(frozen, torch.nn.ReLU(), torch.nn.Linear(64, 10)).to("cpu")


def load(file):
    """Load a file as transformers loads a quantized checkpoint, into a model with other weights."""
    model, state = network(seed=99), load_file(file)
    quantization = {name: one for name, one in state.items() if name.startswith("0.weight.")}
    model[0].weight = Params4bit.from_prequantized(
        state["0.weight"], quantization, device="cpu", module=model[0]
    )
    model[2].load_state_dict({name: state[f"2.{name}"] for name in ("weight", "bias")})
    return model


def logits(model):
    return model(digits(8)[0].flatten(1))


def loss(model, share=slice(None)):
    return torch.nn.functional.cross_entropy(logits(model)[share], digits(8)[1][share])


def train(model, client):
    optimizer = torch.optim.SGD(model[2].parameters(), lr=0.5)
    for _ in range(10):
        loss(model, slice(client, None, 3)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def upload_all(server, models, prefix, folder, **options):
    for name, model in zip("abc", models, strict=True):
        update = save_update(model, folder / f"{name}.safetensors", num_examples=1, **options)
        server.upload(update, prefix + update.name)


def check(folder, clients):
    model, expected = load(folder / "model.safetensors"), network()
    expected[2].load_state_dict(
        reference.mean([client[2].state_dict() for client in clients], [1] * len(clients))
    )
    torch.testing.assert_close(logits(model), logits(expected))
    assert loss(model) < loss(network())


@pytest.fixture(scope="module")
def clients():
    return [train(network(), client) for client in range(3)]


def test_identical_layers_pass_through(server, clients, tmp_path):
    upload_all(server, clients, "identical/", tmp_path)
    result, folder = server.aggregate("identical/", 3)
    assert "0.weight" in result.manifest["quantized"]["tensors"]
    check(folder, clients)


def test_identical_layers_bypass_server_optimizer(server, clients, tmp_path):
    base = save_update(network(), tmp_path / "base.safetensors", num_examples=1)
    server.upload(base, base.name)
    upload_all(server, clients, "deltas/", tmp_path, as_delta=base)
    aggregation = {"method": "FedAvgM", "base": {"key": base.name}}
    _, folder = server.aggregate(
        "deltas/", 3, updates={"content": "Deltas"}, aggregation=aggregation
    )
    check(folder, clients)


def test_differing_layer_is_excluded(server, clients, tmp_path):
    upload_all(server, [network(seed=1), *clients[1:]], "minority/", tmp_path)
    result, folder = server.aggregate("minority/", 2)
    assert result.excluded.keys() == {"minority/a.safetensors"}
    assert "0.weight" in result.excluded["minority/a.safetensors"]
    check(folder, clients[1:])


def test_round_fails_if_all_layers_differ(server, tmp_path):
    upload_all(server, [network(seed) for seed in range(3)], "differing/", tmp_path)
    result = sdk.run_round(server.resource("differing/", 1), wait=False, check=False)
    assert not result.succeeded
    assert "0.weight" in result.message
