"""A pattern that matches nothing in a tree may be a typo, or may concern another round."""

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
