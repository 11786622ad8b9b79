"""A pattern that matches nothing in a tree may be a typo, or may concern another round."""

import cProfile

import numpy as np
import pytest

from gradsharding.client import load
from gradsharding.errors import ModelWarning
from gradsharding.numpy import save_update

TREE = {"body": {"kernel": np.ones(2)}, "head": {"kernel": np.ones(2)}}


@pytest.mark.parametrize(
    ("options", "pattern"),
    [
        ({"exclude": ["haed.*"]}, "haed"),
        ({"exclude": "head"}, "head"),
        ({"exclude": ["head.kernel.*"]}, "head.kernel.*"),
        ({"include": ["*.kernel", "haed.bias"]}, "haed.bias"),
    ],
)
def test_typo_gets_one_warning_with_the_names(tmp_path, options, pattern):
    path = tmp_path / "u.safetensors"
    with pytest.warns(ModelWarning, match=pattern) as caught:
        save_update(TREE, path, num_examples=1, **options)
    assert caught[0].message.code == "PatternUnmatched"
    assert "'head.kernel'" in caught[0].message.message
    assert caught[0].filename == __file__

    save_update(TREE, path, num_examples=1, **options)  # A second warning would be an error.


@pytest.mark.filterwarnings("ignore::gradsharding.errors.ModelWarning")
@pytest.mark.parametrize("exclude", [["head.*"], ["rng", "optimizer.*"]])
def test_tree_may_lack_what_it_excludes(tmp_path, exclude):
    tree = {"body": TREE["body"]}
    path = save_update(tree, tmp_path / "u.safetensors", num_examples=1, exclude=exclude)
    assert list(load(path)) == ["body.kernel"]


@pytest.mark.parametrize(("option", "pattern"), [("exclude", "head.*"), ("include", "body.*")])
def test_generator_of_patterns_is_read_once(tmp_path, option, pattern):
    tree = {"body.kernel": np.ones(2), "head.kernel": np.ones(2), "head.bias": None}
    options = {option: (name for name in [pattern])}
    path = save_update(tree, tmp_path / "u.safetensors", num_examples=1, **options)
    assert list(load(path)) == ["body.kernel"]


@pytest.mark.parametrize("pattern", ["optimizer.*", "layer_7.kernle"])
def test_unmatched_pattern_does_not_double_the_work_of_a_save(tmp_path, pattern):
    tree = {f"layer_{index}": {"kernel": np.ones(2)} for index in range(500)}

    def count_calls(exclude):
        with cProfile.Profile() as profile:
            save_update(tree, tmp_path / "u.safetensors", num_examples=1, exclude=exclude)
        return sum(entry.callcount for entry in profile.getstats())

    with pytest.warns(ModelWarning):
        unmatched = count_calls([pattern])
    assert unmatched < 2 * count_calls([])


def test_closest_name_of_a_large_tree_comes_first(tmp_path):
    tree = {f"block_{index}": {"kernel": np.ones(2)} for index in range(50)} | TREE
    with pytest.warns(ModelWarning, match="The names are 'head.kernel'"):
        save_update(tree, tmp_path / "u.safetensors", num_examples=1, exclude="Head.*")
