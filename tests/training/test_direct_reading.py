"""Reading a file straight into a model's memory must act like a copy."""

import pytest
import torch

from gradsharding.torch import load_aggregate, save_update

VALUES = torch.arange(24.0).reshape(4, 6)


def holding(tensor):
    model = torch.nn.Module()
    model.register_buffer("values", tensor)
    return model


@pytest.fixture
def file(tmp_path):
    return save_update({"values": VALUES}, tmp_path / "model.safetensors", num_examples=1)


@pytest.mark.parametrize(
    "target",
    [
        torch.zeros(4, 6),
        torch.zeros(4, 6, dtype=torch.float64),
        torch.zeros(4, 6, dtype=torch.bfloat16),
        torch.zeros(6, 4).T,
        torch.zeros(4, 12)[:, ::2],
        torch._neg_view(torch.zeros(4, 6)),
    ],
    ids=["plain", "wider", "narrower", "transposed", "strided", "negated"],
)
def test_every_memory_layout_gets_the_files_values(file, target):
    load_aggregate(holding(target), file)
    assert target.tolist() == VALUES.tolist()


def test_neighbors_in_a_flat_buffer_keep_their_values(file):
    flat = torch.full((30,), -1.0)
    load_aggregate(holding(flat[2:26].view(4, 6)), file)
    assert flat.tolist() == [-1] * 2 + list(range(24)) + [-1] * 4


def test_autograd_notices_a_load_between_forward_and_backward(file):
    model = torch.nn.Module()
    model.values = torch.nn.Parameter(torch.ones(4, 6))
    loss = model.values.square().sum()
    load_aggregate(model, file)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_loaded_tensor_can_still_be_offloaded(file):
    model = holding(torch.zeros(4, 6))
    load_aggregate(model, file)
    model.values.untyped_storage().resize_(0)
    assert model.values.untyped_storage().nbytes() == 0
