"""A file may have the names of a submodule, such as the network inside a LightningModule."""

import pytest
import safetensors.torch
import torch
from torch import nn

from gradsharding.errors import UpdateError
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site


@pytest.fixture
def published(tmp_path):
    path = tmp_path / "model.safetensors"
    safetensors.torch.save_model(nn.Linear(3, 2), str(path))
    return path


def test_only_the_trainable_submodule_with_the_same_shapes_is_loaded_and_saved(published, tmp_path):
    teacher = nn.Linear(3, 2).requires_grad_(False)
    inner = nn.ModuleDict({"student": nn.Linear(3, 2)})
    model = nn.ModuleDict({"teacher": teacher, "inner": inner})
    before = teacher.weight.clone()
    with pytest.warns(Warning, match="teacher.weight"):
        load_aggregate(model, published, strict=False)

    file = safetensors.torch.load_file(published)
    torch.testing.assert_close(dict(inner.student.state_dict()), file, rtol=0, atol=0)
    assert torch.equal(teacher.weight, before)
    save_update(model, tmp_path / "update", num_examples=1, exclude="teacher.*")
    torch.testing.assert_close(safetensors.torch.load_file(tmp_path / "update"), file)


@pytest.mark.parametrize("trains_other", [False, True])
def test_freezing_after_the_load_does_not_change_the_update(published, tmp_path, trains_other):
    other = nn.Linear(3, 2).requires_grad_(False)
    model = nn.ModuleDict({"net": nn.Linear(3, 2), "other": other})
    with pytest.warns(Warning, match="other.weight"):
        load_aggregate(model, published, strict=False)
    model.net.requires_grad_(False)
    other.requires_grad_(trains_other)

    save_update(model, tmp_path / "update", num_examples=1, exclude="other.*")
    saved = safetensors.torch.load_file(tmp_path / "update")
    torch.testing.assert_close(saved, safetensors.torch.load_file(published))


def test_two_trainable_submodules_are_refused_until_one_is_frozen(start_series):
    model = nn.ModuleDict({"left": nn.Linear(3, 2), "right": nn.Linear(3, 2)})
    series = start_series(nn.Linear(3, 2), ["north"], 1)
    site = Site(model, **series.arguments("north"))
    with site, pytest.raises(UpdateError, match=r"left.*right.*freeze"):
        next(site.rounds())

    model.left.requires_grad_(False)
    with Site(model, **series.arguments("north")) as site:
        for _ in site.rounds():
            model.right.bias.data += 1
            site.submit(num_examples=1)
    assert series.update(1, "north").keys() == {"weight", "bias"}
    assert torch.equal(series.model(1)["bias"], series.model(0)["bias"] + 1)


def test_submodule_with_other_shapes_is_not_loaded(published):
    with pytest.raises(UpdateError, match="unexpected tensors"):
        load_aggregate(nn.ModuleDict({"net": nn.Linear(4, 2)}), published)


def test_own_names_come_first(published):
    model = nn.Linear(3, 2)
    model.inner = nn.Linear(3, 2)
    with pytest.warns(Warning, match="inner.weight"):
        load_aggregate(model, published, strict=False)
    assert torch.equal(model.weight, safetensors.torch.load_file(published)["weight"])
