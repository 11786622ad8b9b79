"""Loading, saving and resetting a site's model, on either device."""

from contextlib import closing
from functools import partial

import pytest
import torch
from safetensors.torch import load_file

from gradsharding._site.in_process.offer import Offer
from gradsharding._site.model_files.writing import PIECE_BYTES
from gradsharding._site.pytorch.blocks import own_pieces
from gradsharding._site.training.carried.local_values import LocalValues
from gradsharding._site.training.carried.optimizers import discard_state
from gradsharding._site.training.ranks import Ranks
from gradsharding._site.training.reset import CarriedState
from gradsharding._site.training.weights import Weights
from gradsharding.torch import load_aggregate, save_update

# The tests also step outside a graph.
pytestmark = pytest.mark.filterwarnings("ignore:This instance was constructed with capturable")

assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0, check_device=False)


def constant_layer(value, device):
    layer = torch.nn.Linear(1, 1, bias=False, device=device)
    torch.nn.init.constant_(layer.weight, value)
    return layer


def load_as_site(model, path):
    Weights(model, Ranks()).load(Offer(1, 9, None, False, False, str(path), "update"))


@pytest.mark.parametrize("load", [load_aggregate, load_as_site])
def test_autocast_uses_each_loaded_model(tmp_path, device, load):
    model = constant_layer(0, device)
    outputs = []
    with torch.autocast(device, torch.bfloat16):
        for value in (1, 2, 3):
            load(model, save_update(constant_layer(value, "cpu"), tmp_path / "m", num_examples=1))
            outputs.append(model(torch.ones(1, device=device)).item())
    assert outputs == [1, 2, 3]


def test_autocast_uses_restored_local_values(device):
    model = constant_layer(1, device)
    one = torch.ones(1, device=device)
    with closing(LocalValues()) as values, torch.autocast(device, torch.bfloat16):
        values.save(model.state_dict())
        torch.nn.init.constant_(model.weight, torch.nan)
        assert model(one).isnan()
        values.restore(model.state_dict())
        assert model(one).item() == 1


@pytest.mark.parametrize("shape", [(2, 1100, 1000), (1, 2, 1_100_000)])
@pytest.mark.parametrize("load", [load_aggregate, load_as_site])
def test_tensor_with_huge_rows_moves_in_small_pieces(tmp_path, device, shape, load):
    source = torch.nn.ParameterDict({"experts": torch.randn(shape, device=device)})
    target = torch.nn.ParameterDict({"experts": torch.zeros(shape, device=device)})
    base = save_update(target, tmp_path / "base.safetensors", num_examples=1)
    whole = save_update(source, tmp_path / "whole.safetensors", num_examples=1)
    delta = save_update(source, tmp_path / "delta.safetensors", num_examples=1, as_delta=base)
    load(target, whole)
    assert max(piece.nbytes for piece in own_pieces(source["experts"])) <= PIECE_BYTES
    assert_equal(target.state_dict(), source.state_dict())
    assert_equal(load_file(delta), source.state_dict())


@pytest.mark.parametrize("dtype", [torch.float32, torch.complex64])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("Adam", {"amsgrad": True}),
        ("AdamW", {}),
        ("Adamax", {}),
        ("NAdam", {}),
        ("RAdam", {}),
        ("Adadelta", {}),
        ("RMSprop", {"momentum": 0.9, "centered": True}),
        ("ASGD", {}),
        ("Rprop", {}),
    ],
)
def test_capturable_optimizer_restarts_in_the_same_memory(device, name, options, dtype):
    def create():
        weight = torch.ones(3, device=device, dtype=dtype, requires_grad=True)
        # On a CPU, PyTorch refuses to step with the flag.
        kind = getattr(torch.optim, name)
        return weight, kind([weight], lr=0.1, capturable=device == "cuda", **options)

    def train(weight, optimizer, gradient):
        weight.data.fill_(1)
        for _ in range(3):
            weight.grad = torch.full_like(weight, gradient)
            optimizer.step()
        return weight, optimizer.state[weight]

    weight, optimizer = create()
    train(weight, optimizer, torch.nan)
    before = dict(optimizer.state[weight])
    optimizer.param_groups[0]["capturable"] = True
    discard_state(optimizer)
    optimizer.param_groups[0]["capturable"] = device == "cuda"

    assert all(optimizer.state[weight].get(key) is tensor for key, tensor in before.items())
    assert_equal(train(weight, optimizer, 0.5), train(*create(), 0.5))


@pytest.mark.parametrize("capturable", [True, False])
def test_reset_keeps_only_the_gradients_that_a_graph_may_write(device, capturable):
    model = constant_layer(1, device)
    optimizer = torch.optim.Adam(model.parameters(), capturable=capturable)
    gradient = model.weight.grad = torch.full_like(model.weight, torch.nan)
    with closing(CarriedState(model, optimizer, None, Ranks())) as carried:
        carried.before_load(Offer(2, 9, None, True, False, "model", "update"))
    assert model.weight.grad is (gradient if capturable else None)
    assert not capturable or gradient.item() == 0


def test_unknown_state_of_a_capturable_optimizer_is_removed(device):
    weight = torch.ones(3, device=device, requires_grad=True)
    optimizer = torch.optim.Adam([weight], capturable=True)
    optimizer.state[weight] = {"step": torch.ones(()), "trust": torch.ones(3)}
    discard_state(optimizer)
    assert not optimizer.state


def test_reset_removes_sparse_gradients_and_momentum(device):
    model = torch.nn.Embedding(3, 2, sparse=True, device=device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    (model(torch.tensor([1], device=device)).sum() * torch.nan).backward()
    optimizer.step()
    if device == "cpu":
        optimizer.param_groups[0]["capturable"] = True  # as SGD is on a GPU
    with closing(CarriedState(model, optimizer, None, Ranks())) as carried:
        carried.before_load(Offer(2, 9, None, True, False, "model", "update"))
    assert model.weight.grad is None
    assert not optimizer.state
