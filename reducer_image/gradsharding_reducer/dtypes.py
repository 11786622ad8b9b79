"""The registry of supported element types.

To add a type, add a ``Dtype`` record to ``_ALL``. If it needs its own arithmetic, also add a
``Kind`` and implement it in ``elements.py``.

This module does not import numpy, so the planner can use it without loading numpy.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from types import MappingProxyType


class Kind(Enum):
    """The arithmetic family of a dtype.

    Each member has a class in ``elements.py`` that widens elements to float64, rounds them back
    and detects bad values.
    """

    FLOAT = auto()
    """float64 and float32, which numpy handles natively."""
    HALF = auto()
    """float16, for which numpy's ``isfinite`` is slow."""
    BFLOAT = auto()
    """bfloat16: the upper half of a float32. numpy has no such type."""
    INTEGER = auto()
    """Signed and unsigned integers."""
    BOOL = auto()
    """A byte that is 0 or 1. Booleans are compared, never averaged."""


@dataclass(frozen=True, slots=True)
class Dtype:
    """One element type.

    Attributes:
        name: The safetensors name, such as ``F32``.
        width: Bytes per element.
        kind: The arithmetic family.
        numpy: The little-endian numpy type that stores the elements.
        infinity: The bit pattern of positive infinity (all exponent bits set), or None if the
            type has none. Ignoring the sign bit, any larger pattern is a NaN.
    """

    name: str
    width: int
    kind: Kind
    numpy: str
    infinity: int | None = None

    @property
    def is_float(self) -> bool:
        """Whether this is a floating-point type."""
        return self.kind not in (Kind.INTEGER, Kind.BOOL)

    @property
    def sign(self) -> int:
        """The mask of the sign bit, which is the highest bit."""
        return 1 << (8 * self.width - 1)


_ALL = (
    Dtype("F64", 8, Kind.FLOAT, "<f8", 0x7FF0 << 48),
    Dtype("F32", 4, Kind.FLOAT, "<f4", 0x7F80 << 16),
    Dtype("F16", 2, Kind.HALF, "<f2", 0x7C00),
    Dtype("BF16", 2, Kind.BFLOAT, "<u2", 0x7F80),
    Dtype("I64", 8, Kind.INTEGER, "<i8"),
    Dtype("I32", 4, Kind.INTEGER, "<i4"),
    Dtype("I16", 2, Kind.INTEGER, "<i2"),
    Dtype("I8", 1, Kind.INTEGER, "i1"),
    Dtype("U64", 8, Kind.INTEGER, "<u8"),
    Dtype("U32", 4, Kind.INTEGER, "<u4"),
    Dtype("U16", 2, Kind.INTEGER, "<u2"),
    Dtype("U8", 1, Kind.INTEGER, "u1"),
    Dtype("BOOL", 1, Kind.BOOL, "u1"),
)

ALL: Mapping[str, Dtype] = MappingProxyType({dtype.name: dtype for dtype in _ALL})
"""Every supported type, by name."""

WIDTHS: Mapping[str, int] = MappingProxyType({dtype.name: dtype.width for dtype in _ALL})
"""Bytes per element, by type name."""

OVERFLOW_LIMITS: Mapping[str, float] = MappingProxyType(
    {"F16": 2.0**16 - 2.0**4, "BF16": 2.0**128 - 2.0**119, "F32": 2.0**128 - 2.0**103, "F64": inf}
)
"""The smallest float64 magnitude that rounds to infinity, by float type."""
