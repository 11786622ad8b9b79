"""The parts of the upgrade test that need no cluster."""

import subprocess

import numpy as np
import pytest
import safetensors.numpy
from support.earlier_release import LAST_RELEASE, ReleaseMissingError, export
from upgrade.outputs import differences, fingerprint


def saved(values, **metadata):
    return fingerprint(safetensors.numpy.save({"w": np.array(values, np.float32)}, metadata))


def test_comparison_ignores_only_metadata():
    expected = dict.fromkeys(("metadata", "bit", "shape", "missing"), saved([0, 1], plan="a"))
    actual = {
        "metadata": saved([0, 1], plan="another"),
        "bit": saved([-0.0, 1], plan="a"),
        "shape": saved([[0, 1]], plan="a"),
    }
    assert differences(expected, actual) == ["bit", "missing", "shape"]


def test_clone_without_release_is_reported(tmp_path):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    with pytest.raises(ReleaseMissingError, match=f"{LAST_RELEASE}.*git fetch --unshallow"):
        export(tmp_path / "source", repository=tmp_path)
