"""Bind ``mean.c``: the weighted sum of several updates in one pass, and its division and rounding.

Each call returns the number of leading elements that it completed. It stops at or shortly before a
non-finite result, and leaves the remaining elements untouched.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from gradsharding_reducer import dtypes, kernels

if TYPE_CHECKING:
    import ctypes
    from collections.abc import Sequence

    from numpy.typing import NDArray

CODES = {"F16": 0, "BF16": 1, "F32": 2, "F64": 3}
"""The supported dtypes, numbered as in ``vector.h``."""


class MeanKernels:
    """The functions of one loaded library."""

    def __init__(self, library: ctypes.CDLL) -> None:
        from ctypes import c_double, c_int, c_size_t, c_void_p

        self._pointer, self._double = c_void_p, c_double
        self._add, self._divide = library.gs_mean_add, library.gs_mean_divide
        self._add.argtypes = [
            c_int, c_void_p, c_void_p, c_size_t, c_size_t, c_void_p, c_size_t, c_int,
        ]  # fmt: skip
        self._divide.argtypes = [c_int, c_void_p, c_double, c_void_p, c_size_t]
        self._add.restype = self._divide.restype = c_size_t

    def adder(
        self,
        rows: Sequence[NDArray[Any]],
        weights: Sequence[float],
        sums: NDArray[Any],
        is_first: bool,
    ) -> Adder:
        """Prepare to add these rows of bytes to the float64 ``sums``, or assign if ``is_first``."""
        if not rows or len(rows) != len(weights):
            raise ValueError(f"expected a weight per row, not {len(weights)} for {len(rows)}")
        pointers = (self._pointer * len(rows))(*map(_address, rows))
        factors = (self._double * len(rows))(*weights)
        return Adder(self._add, pointers, factors, rows, sums, is_first)

    def divide(self, dtype: str, sums: NDArray[Any], total: float, out: NDArray[Any]) -> int:
        """Divide the float64 ``sums`` by ``total``, and round them once into ``out``."""
        count = sums.nbytes // 8
        if out.nbytes != count * dtypes.ALL[dtype].width or not out.flags.writeable:
            raise ValueError(f"expected a writable buffer for {count} elements of {dtype}")
        done: int = self._divide(CODES[dtype], _address(sums), total, _address(out), count)
        return done


class Adder:
    """Adds segments of a group of rows. Addresses are looked up once, since segments can be tiny."""

    def __init__(
        self,
        function: Any,
        pointers: object,
        weights: object,
        rows: Sequence[NDArray[Any]],
        sums: NDArray[Any],
        is_first: bool,
    ) -> None:
        self._function, self._pointers, self._weights = function, pointers, weights
        self._rows, self._sums, self._is_first = tuple(rows), sums, is_first
        self._row_bytes = min(row.nbytes for row in rows)
        self._address, self._elements = _address(sums), sums.nbytes // 8

    def add(self, dtype: str, offset: int, element: int, count: int) -> int:
        """Add ``count`` elements at byte ``offset`` of each row to the sums from ``element`` on."""
        if (
            min(offset, element, count) < 0
            or offset + count * dtypes.ALL[dtype].width > self._row_bytes
            or element + count > self._elements
        ):
            raise ValueError(f"{count} elements of {dtype} at byte {offset} exceed the buffers")
        done: int = self._function(
            CODES[dtype], self._pointers, self._weights, len(self._rows), offset,
            self._address + 8 * element, count, self._is_first,
        )  # fmt: skip
        return done


def load() -> MeanKernels | None:
    """Return the kernels, or None if the numpy fold must run."""
    library = kernels.library()
    return None if library is None else _bind(library)


_bind = cache(MeanKernels)


def _address(array: NDArray[Any]) -> int:
    if not array.flags.c_contiguous:
        raise ValueError("expected a contiguous array")
    return array.ctypes.data
