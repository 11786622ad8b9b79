"""Convert between NumPy's arrays and Flower's, which hold the bytes of a ``.npy`` file.

Flower's own conversions copy each array two or three times. These copy it once on the way to the
app, and not at all on the way back.
"""

import io
import math
from typing import Any

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from gradsharding._site.flower_apps.internals import NUMPY, Parameters, records
from gradsharding._site.joining.weights import Weights
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.serialize import bytes_of


def to_record(weights: Weights) -> Any:
    """Return an ``ArrayRecord`` in the same order."""
    record = records.ArrayRecord()
    for name, array in weights.items():
        record[name] = records.Array(str(array.dtype), array.shape, NUMPY, _encode(array))
    return record


def to_parameters(weights: Weights) -> Any:
    """Return the legacy API's ``Parameters``."""
    return Parameters([_encode(array) for array in weights.values()], NUMPY)


def from_record(record: Any) -> Weights:
    """Return read-only views of an ``ArrayRecord``. Raises UpdateError."""
    # The legacy API sends an empty list as one entry without data.
    return {name: _decode(name, array.data) for name, array in record.items() if array.data}


def from_parameters(parameters: Any) -> Weights:
    """Return read-only views of ``Parameters``, named by position. Raises UpdateError."""
    return {str(index): _decode(str(index), data) for index, data in enumerate(parameters.tensors)}


def _encode(array: NDArray[Any]) -> bytes:
    array = np.asarray(array, order="C")
    header = io.BytesIO()
    npy.write_array_header_1_0(header, npy.header_data_from_array_1_0(array))
    return header.getvalue() + bytes_of(array)


def _decode(name: str, data: bytes) -> NDArray[Any]:
    stream = io.BytesIO(data)
    try:
        npy.read_magic(stream)
        shape, is_fortran, dtype = npy.read_array_header_1_0(stream)
        values = np.frombuffer(data, dtype, math.prod(shape), stream.tell())
    except ValueError:
        raise UpdateError(
            f"the array {quoted(name)} is not in NumPy's format, so it cannot be averaged. "
            "Remove the app's own serialization; --compression makes updates smaller"
        ) from None
    return values.reshape(shape, order="F" if is_fortran else "C")
