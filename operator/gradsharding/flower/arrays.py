"""Convert between Flower's ArrayRecord and numpy arrays, and name the fields of messages."""

import io
import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord

NUMPY = "numpy.ndarray"
"""Flower's default serialization type of an array."""

RECORD = "gradsharding"
"""The name of the message record that carries the object keys."""
MODEL = "model"
UPDATE = "update"
NAMES = "names"
WEIGHTED_BY = "weighted-by"
ARRAYS = "arrays"
"""Fields of that record. To a client: the model's key, the update's key (training only), the array
names in the app's order, the name of the weighting metric, and the name of the ArrayRecord. In a
reply: only the update's key."""


def as_record(tensors: Mapping[str, Any]) -> ArrayRecord:
    """Convert numpy arrays to an ArrayRecord."""
    return ArrayRecord({name: Array(tensor) for name, tensor in tensors.items()})


def as_tensors(arrays: ArrayRecord) -> dict[str, Any]:
    """Convert an ArrayRecord to numpy views, since a client may lack the memory for a copy."""
    return {name: _view(array) for name, array in arrays.items()}


def _view(array: Array) -> Any:
    """View an array's ``.npy`` bytes in place. Flower's own ``numpy()`` would copy them."""
    if array.stype != NUMPY:
        return array.numpy()  # raises Flower's error for the type
    file = io.BytesIO(array.data)
    try:
        is_short = np.lib.format.read_magic(file) == (1, 0)
        read = (
            np.lib.format.read_array_header_1_0 if is_short else np.lib.format.read_array_header_2_0
        )
        shape, is_fortran, dtype = read(file)
        flat = np.frombuffer(array.data, dtype, math.prod(shape), file.tell())
    except ValueError:  # empty or not numeric
        return array.numpy()
    return flat.reshape(shape, order="F" if is_fortran else "C")
