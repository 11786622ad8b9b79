"""Bind ``decode.c``: decode an update's values to float64.

Each call returns the number of leading elements that it completed. It stops at or shortly before a
value that may be bad, and leaves the remaining elements untouched.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from gradsharding_reducer import kernels
from gradsharding_reducer.kernels.mean import ENCODINGS, section_end
from gradsharding_reducer.kernels.rows import address

if TYPE_CHECKING:
    import ctypes

    from numpy.typing import NDArray

    from gradsharding_reducer.encoding import Section


class DecodeKernel:
    """The decoder of one loaded library."""

    def __init__(self, library: ctypes.CDLL) -> None:
        from ctypes import c_double, c_int, c_size_t, c_void_p

        self._function = library.gs_decode
        self._function.argtypes = [c_int, c_void_p, c_size_t, c_size_t, c_double, c_void_p]
        self._function.restype = c_size_t

    def decode(self, data: NDArray[Any], section: Section, out: NDArray[Any]) -> int:
        """Decode a section of a row's bytes into the float64 ``out``."""
        encoding, _, count, offset, skipped, limit = section
        start = address(data, section_end(encoding, offset, skipped, count)) + offset
        target = address(out, 8 * count)
        done: int = self._function(ENCODINGS[encoding], start, skipped, count, limit, target)
        return done


def load() -> DecodeKernel | None:
    """Return the kernel, or None if numpy must decode."""
    library = kernels.library()
    return None if library is None else _bind(library)


_bind = cache(DecodeKernel)
