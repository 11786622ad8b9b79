"""The two forms in which the reference implementations take a client's elements."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray


class Decoded(NamedTuple):
    """Floats that an update stores in another dtype or encoding, and their ``stored`` size."""

    values: NDArray[np.float64]
    stored: int = 0


type Values = bytes | Decoded
"""A client's elements: little-endian bytes in the output's dtype, or already decoded."""


def verbatim(data: Values) -> bytes:
    """Return elements that are never encoded, such as integers or the tensors of a base model."""
    assert not isinstance(data, Decoded)
    return data


def stored_bytes(data: Values) -> int:
    """Return the size of the elements in the store."""
    return data.stored if isinstance(data, Decoded) else len(data)
