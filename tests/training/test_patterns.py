"""``save_update`` notices a pattern that matches no tensor."""

import pytest
import torch
from torch import nn

from gradsharding.client import load
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.torch import save_update


@pytest.fixture
def model():
    return nn.ModuleDict({"body": nn.Linear(1, 1, bias=False), "head": nn.Linear(1, 1, bias=False)})


@pytest.fixture
def path(tmp_path):
    return tmp_path / "update.safetensors"


@pytest.mark.parametrize(
    "options",
    [{"exclude": ["haed.*"]}, {"exclude": "head"}, {"include": ["body.*", "haed.*"]}],
)
def test_module_refuses_a_typo(model, path, options):
    with pytest.raises(UpdateError, match=r"'(haed\.\*|head)'.*'head\.weight'"):
        save_update(model, path, num_examples=1, **options)
    assert not path.exists()

    save_update(model, path, num_examples=1, exclude="head.weight")
    assert list(load(path)) == ["body.weight"]


@pytest.mark.parametrize("pattern", ["normed.weight_g", "normed.parametrizations.*.original0"])
def test_module_has_its_names_in_both_the_model_and_the_file(tmp_path, path, pattern):
    like = tmp_path / "like.safetensors"
    file = {"normed.weight_g": torch.ones(1, 1), "normed.weight_v": torch.ones(1, 2)}
    save_update(file, like, num_examples=None)
    normed = nn.utils.parametrizations.weight_norm(nn.Linear(2, 1, bias=False))

    save_update(nn.ModuleDict({"normed": normed}), path, num_examples=1, like=like, exclude=pattern)

    assert list(load(path)) == ["normed.weight_v"]


def test_state_dict_gets_a_warning(model, path):
    with pytest.warns(ModelWarning, match=r"'haed\.\*'.*'head\.weight'"):
        save_update(model.state_dict(), path, num_examples=1, exclude="haed.*")
    assert list(load(path)) == ["body.weight", "head.weight"]


def test_checkpoint_may_exclude_its_optimizer(model, path):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    checkpoint = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    save_update(checkpoint, path, num_examples=1, exclude=["optimizer.*"])
    assert list(load(path)) == ["body.weight", "head.weight"]


def test_checkpoint_that_holds_a_module_may_lack_an_optimizer(model, path):
    with pytest.warns(ModelWarning, match=r"'optimizer\.\*'"):
        save_update({"model": model}, path, num_examples=1, exclude=["optimizer.*"])
    assert list(load(path)) == ["body.weight", "head.weight"]


@pytest.mark.parametrize("is_module", [True, False], ids=["module", "state dict"])
@pytest.mark.parametrize(("option", "part"), [("exclude", "head"), ("include", "body")])
def test_generator_of_patterns_is_read_once(model, path, is_module, option, part):
    options = {option: (name for name in model.state_dict() if part in name)}
    save_update(model if is_module else model.state_dict(), path, num_examples=1, **options)
    assert list(load(path)) == ["body.weight"]
