"""The tensors of a release's files keep the order in which the user gave them."""

import pytest
from compatibility.frozen import load, releases_with
from compatibility.order_marks import FIRST_MODEL, INITIAL_MODEL, NAMES, init_arguments

from gradsharding import client

MARKS = "order-marks.json"

pytestmark = pytest.mark.parametrize("release", releases_with(MARKS))


def names_in(body, folder):
    file = folder / "model.safetensors"
    file.write_bytes(body)
    return list(client.load(file))


@pytest.mark.parametrize("key", [INITIAL_MODEL, FIRST_MODEL])
def test_model_loads_in_its_order(release, key, tmp_path):
    assert names_in(load(release, MARKS)[key], tmp_path) == NAMES


def test_init_keeps_the_order_of_a_saved_file(release, store, cli, tmp_path):
    file = tmp_path / "ordered.safetensors"
    file.write_bytes(load(release, MARKS)[file.name])

    status, answer = cli(init_arguments(file, store))

    assert status == 0, answer
    assert names_in(store.get(INITIAL_MODEL), tmp_path) == NAMES
