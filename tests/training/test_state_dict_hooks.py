"""A model whose state dict holds copies is loaded through ``load_state_dict``."""

import pickle

import pytest
import torch
from safetensors.torch import save_file

from gradsharding.errors import ModelWarning
from gradsharding.torch import load_aggregate
from gradsharding.training import Site


def split(_module, state, prefix, _metadata):
    query, key = state.pop(f"{prefix}weight").chunk(2, dim=1)
    state[f"{prefix}query"] = query.contiguous()
    state[f"{prefix}key"] = key.contiguous()


def fuse(_module, state, prefix, *_):
    parts = [state.pop(f"{prefix}query"), state.pop(f"{prefix}key")]
    state[f"{prefix}weight"] = torch.cat(parts, dim=1)


def fused_model(value, *, can_load=True):
    model = torch.nn.Sequential(torch.nn.Linear(4, 2))
    for parameter in model.parameters():
        torch.nn.init.constant_(parameter, value)
    model[0].register_state_dict_post_hook(split)
    if can_load:
        model[0].register_load_state_dict_pre_hook(fuse)
    return model


@pytest.mark.parametrize(("as_delta", "expected"), [(False, 3), (True, 4)])
def test_split_matrix_is_loaded(tmp_path, as_delta, expected):
    path = tmp_path / "model.safetensors"
    save_file(fused_model(3).state_dict(), path)
    model = fused_model(1)
    names = load_aggregate(torch.nn.DataParallel(model), path, as_delta=as_delta)
    assert names == ["0.bias", "0.key", "0.query"]
    assert (model[0].weight == expected).all()
    assert (model[0].bias == expected).all()


def test_matrix_that_no_hook_restores_is_reported(tmp_path):
    path = tmp_path / "model.safetensors"
    save_file(fused_model(3).state_dict(), path)
    with pytest.warns(ModelWarning, match="'0.key'"):
        assert load_aggregate(fused_model(1, can_load=False), path) == ["0.bias"]


def test_change_that_the_model_rounds_away_counts_as_loaded(tmp_path):
    def widen(_module, state, _prefix, _metadata):
        state["weight"] = state["weight"].float()

    model = torch.nn.Linear(2, 2, bias=False, dtype=torch.bfloat16)
    torch.nn.init.ones_(model.weight)
    model.register_state_dict_post_hook(widen)
    save_file({"weight": torch.full((2, 2), 1.001)}, tmp_path / "model.safetensors")
    assert load_aggregate(model, tmp_path / "model.safetensors") == ["weight"]


def test_site_trains_a_split_matrix_from_the_global_model(start_series):
    series = start_series(fused_model(3), ["north"], 2)
    model = fused_model(0)
    starts = []
    with Site(model, **series.arguments("north")) as site:
        for _ in site.rounds():
            starts.append(model[0].weight.unique().tolist())
            with torch.no_grad():
                model[0].weight.add_(1)
            site.submit(num_examples=1)
    assert starts == [[3], [4]]


class Scaled(torch.nn.Linear):
    """Keeps a number in its extra state: pickled, as Transformer Engine does, or as a tensor."""

    def __init__(self, factor, *, is_pickled):
        super().__init__(2, 2)
        self.factor = factor
        self.is_pickled = is_pickled

    def get_extra_state(self):
        if self.is_pickled:
            return torch.tensor(list(pickle.dumps(self.factor)), dtype=torch.uint8)
        return torch.tensor(self.factor)

    def set_extra_state(self, state):
        self.factor = pickle.loads(bytes(state.tolist())) if self.is_pickled else state.item()


def test_site_never_unpickles_the_global_models_extra_state(start_series):
    series = start_series(Scaled(2.1, is_pickled=True), ["north"], 1)
    model = Scaled(0.9, is_pickled=True)
    with (
        pytest.warns(ModelWarning, match="'_extra_state'"),
        Site(model, **series.arguments("north")) as site,
    ):
        next(site.rounds())
    assert model.factor == 0.9
    assert model.weight.equal(series.model(0)["weight"])


def test_extra_state_that_is_a_number_is_loaded(tmp_path):
    save_file(Scaled(2.5, is_pickled=False).state_dict(), tmp_path / "model.safetensors")
    model = Scaled(0.9, is_pickled=False)
    load_aggregate(model, tmp_path / "model.safetensors")
    assert model.factor == 2.5
