"""``save_update`` says when a mapping of gradients loses a name."""

import pytest
import torch
from safetensors.torch import load_file

from gradsharding.errors import ModelWarning
from gradsharding.torch import save_update


def saved_names(tensors, folder, **options):
    path = save_update(tensors, folder / "update.safetensors", num_examples=1, **options)
    return load_file(path).keys()


def test_missing_gradient_is_reported(tmp_path):
    experts = torch.nn.ModuleList(torch.nn.Linear(2, 2, bias=False) for _ in range(2))
    experts[0](torch.ones(2)).sum().backward()
    gradients = {name: parameter.grad for name, parameter in experts.named_parameters()}
    with pytest.warns(ModelWarning, match="'1.weight'.*zeros") as found:
        assert saved_names(gradients, tmp_path) == {"0.weight"}
    assert [warning.message.code for warning in found] == ["TensorsLeftOut"]
    assert saved_names(gradients, tmp_path, exclude=["1.*"]) == {"0.weight"}


def test_unset_training_state_is_no_gradient(tmp_path):
    flat = {"weight": torch.ones(2), "scheduler": None, "layer._extra_state": None}
    assert saved_names(flat, tmp_path) == {"weight"}
    assert saved_names({"model": {"weight": torch.ones(2)}, "ema": None}, tmp_path) == {"weight"}


@pytest.mark.parametrize("detaches", [False, True])
def test_equal_gradients_of_an_lstm_are_reported(tmp_path, detaches):
    lstm = torch.nn.LSTM(2, 2)

    def loss(parameters):
        return torch.func.functional_call(lstm, parameters, torch.ones(3, 2))[0].sum()

    gradients = torch.func.grad(loss)(dict(lstm.named_parameters()))
    if detaches:
        gradients = {name: gradient.detach() for name, gradient in gradients.items()}
    with pytest.warns(ModelWarning, match="'bias_hh_l0'.*clone"):
        saved_names(gradients, tmp_path)
    clones = {name: gradient.clone() for name, gradient in gradients.items()}
    assert saved_names(clones, tmp_path) == gradients.keys()


def test_equal_gradients_of_any_sum_are_reported(tmp_path):
    parameters = {"a": torch.ones(2), "b": torch.ones(2)}
    gradients = torch.func.grad(lambda own: (own["a"] + own["b"]).square().sum())(parameters)
    with pytest.warns(ModelWarning, match="'b'.*clone"):
        saved_names(gradients, tmp_path)


@pytest.mark.parametrize("keep_vars", [False, True])
def test_real_tie_is_saved_once_without_a_warning(tmp_path, keep_vars):
    model = torch.nn.Sequential(torch.nn.Embedding(2, 2), torch.nn.Linear(2, 2, bias=False))
    model[1].weight = model[0].weight
    assert saved_names(dict(model.state_dict(keep_vars=keep_vars)), tmp_path) == {"0.weight"}


def test_shared_lstm_is_saved_once_without_a_warning(tmp_path):
    lstm = torch.nn.LSTM(2, 2)
    siamese = torch.nn.ModuleDict({"left": lstm, "right": lstm})
    assert len(saved_names(siamese.state_dict(), tmp_path)) == 4
