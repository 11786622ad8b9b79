"""A training function may return PyTorch's tensors."""

import pytest
import torch
from safetensors.torch import load_file

from gradsharding.errors import UpdateError
from gradsharding.joining.weights import as_arrays, write_weights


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
