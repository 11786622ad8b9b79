"""A training function may return PyTorch's tensors."""

import pytest
import torch
from safetensors.torch import load_file

from gradsharding._site.joining.weights import (
    as_arrays,
    in_order,
    split_ties,
    value_samples,
    write_weights,
)
from gradsharding._site.transport.sources.conversion import names_before_conversion
from gradsharding.errors import UpdateError
from gradsharding.formats.selection import TensorPatterns


def test_state_dict_is_stored_exactly(tmp_path):
    state = torch.nn.BatchNorm1d(2).state_dict(keep_vars=True)
    state["transposed"] = torch.arange(6.0).reshape(2, 3).T
    state["narrow"] = torch.tensor([0.1, 3e38], dtype=torch.bfloat16)
    path = tmp_path / "update.safetensors"
    write_weights(path, as_arrays(state, "the weights"), 1)
    torch.testing.assert_close(load_file(path), state, rtol=0, atol=0)


def test_module_is_rejected_with_advice():
    with pytest.raises(UpdateError, match="state_dict"):
        as_arrays(torch.nn.Linear(1, 1), "the weights")


@pytest.mark.parametrize(
    "checkpoint",
    [
        lambda state: state,
        lambda state: {"epoch": 3, "model": state},
        lambda state: {f"module.{name}": tensor for name, tensor in state.items()},
    ],
    ids=["plain", "nested", "wrapped"],
)
def test_checkpoint_tells_the_order_of_its_model(tmp_path, checkpoint):
    state = torch.nn.BatchNorm1d(2).state_dict()
    torch.save(checkpoint(state), tmp_path / "initial.pt")
    order = names_before_conversion(tmp_path / "initial.pt")
    assert list(in_order(dict.fromkeys(sorted(state)), order)) == list(state)


@pytest.mark.parametrize("is_tied", [True, False])
def test_head_that_is_tied_to_the_embedding_is_found(is_tied):
    model = torch.nn.ModuleDict(
        {"embedding": torch.nn.Embedding(300, 16), "head": torch.nn.Linear(16, 300, bias=False)}
    )
    if is_tied:
        model.head.weight = model.embedding.weight
    before = value_samples(as_arrays(model.state_dict(), "the weights"))
    model.head(model.embedding(torch.tensor([1, 2]))).square().sum().backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    copies = {name: tensor.clone() for name, tensor in model.state_dict().items()}

    found = split_ties(as_arrays(copies, "the weights"), before, TensorPatterns(exclude=["head.*"]))

    assert list(found) == ([("head.weight", "embedding.weight")] if is_tied else [])
