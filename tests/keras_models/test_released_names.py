"""A model's tensors keep the names, checksums and marks that each release gave them."""

import numpy as np
import pytest
from compatibility import adapter
from compatibility.frozen import load, releases_with
from compatibility.keras_names import new_model, trained_model
from safetensors import safe_open

from gradsharding.keras import load_aggregate, save_update

NAMES = "keras-names.json"

pytestmark = [
    pytest.mark.parametrize("release", releases_with(NAMES)),
    # Keras and its backends use what their own dependencies have deprecated.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


@pytest.fixture
def released_file(release, tmp_path):
    file = tmp_path / "released.safetensors"
    file.write_bytes(load(release, NAMES)["keras.safetensors"])
    return file


def tensors_and_buffers(path):
    with safe_open(path, "numpy") as file:
        tensors = {name: file.get_tensor(name).tolist() for name in file.keys()}  # noqa: SIM118
        floats = [name for name in tensors if not name.endswith("checksum")]
        return tensors, adapter.marked_buffers(file.metadata(), floats)


def test_released_file_loads_into_the_right_variables(released_file):
    model = new_model()

    load_aggregate(model, released_file)

    for found, expected in zip(model.get_weights(), trained_model().get_weights(), strict=True):
        np.testing.assert_array_equal(found, expected)


def test_update_has_the_tensors_and_buffers_of_the_released_file(released_file, tmp_path):
    saved = save_update(trained_model(), tmp_path / "update.safetensors", num_examples=1)

    assert tensors_and_buffers(saved) == tensors_and_buffers(released_file)
