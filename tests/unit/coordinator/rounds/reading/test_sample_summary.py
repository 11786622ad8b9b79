"""Only a sample with a value that is not finite is left to the reducers."""

import math
from types import SimpleNamespace

import numpy as np
import pytest

from gradsharding._coordinator.rounds.reading.samples import Sampler
from gradsharding.formats import TensorEntry, UpdateHeader

SHAPE = (256,)
HEADER = UpdateHeader(8, (TensorEntry("weight", "F64", SHAPE, 0, 2048),), {})


def measure(value, model_value):
    reader = SimpleNamespace(read=lambda *_: np.full(SHAPE, value).tobytes())
    model = {("weight", SHAPE): (model_value,) * SHAPE[0]}
    return Sampler(None, model).measure(HEADER, reader)


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_values_that_are_not_finite_have_no_magnitude(bad):
    assert measure(bad, 1.0) is None
    assert measure(1.0, bad) is None


def test_finite_values_whose_norm_overflows_have_a_magnitude():
    assert measure(-1e308, 1.0).size == math.inf
