"""Which arrays without names may be statistics."""

import pytest

from gradsharding.formats.unnamed import possible_statistics


@pytest.mark.parametrize("name", ["layers/{}/vars/{}", "{}_nvf_{}"], ids=["weights.h5", "NVFlare"])
def test_each_layer_of_one_width_is_found(name):
    layers = ["batch_normalization", "batch_normalization_1", "batch_normalization_2"]
    shapes = {name.format(layer, index): (8,) for layer in layers for index in range(4)}
    shapes |= {name.format("dense", 0): (8, 8), name.format("dense", 1): (8,)}
    expected = {name.format(layer, index) for layer in layers for index in (2, 3)}
    assert set(possible_statistics(shapes)) == expected


def test_run_of_a_flat_list_continues_past_a_tenth_array():
    shapes = {f"arr_{index}": (8, 8) if index < 8 else (8,) for index in range(12)}
    assert possible_statistics(shapes) == ["arr_10", "arr_11"]
