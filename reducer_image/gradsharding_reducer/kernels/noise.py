"""Bind ``noise.c``: turn random words into Gaussian noise and add it in one pass."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from gradsharding_reducer import kernels
from gradsharding_reducer.normal import COEFFICIENTS

if TYPE_CHECKING:
    import ctypes

    from gradsharding_reducer.elements import Doubles


class NoiseKernel:
    """The function of one loaded library."""

    def __init__(self, library: ctypes.CDLL) -> None:
        from ctypes import c_double, c_size_t, c_void_p

        self._coefficients = (c_double * len(COEFFICIENTS))(*COEFFICIENTS)
        self._add = library.gs_noise_add
        self._add.argtypes = [c_void_p, c_void_p, c_double, c_void_p, c_size_t]
        self._add.restype = None

    def add(self, words: bytes, sigma: float, values: Doubles) -> None:
        """Add noise to ``values`` in place, using one 8-byte word for each."""
        if values.dtype != "<f8" or not values.flags.carray or values.nbytes != len(words):
            raise ValueError(f"expected {len(words)} writable, contiguous bytes of float64")
        self._add(self._coefficients, words, sigma, values.ctypes.data, values.size)


def load() -> NoiseKernel | None:
    """Return the kernel, or None if numpy must generate the noise."""
    library = kernels.library()
    return None if library is None else _bind(library)


_bind = cache(NoiseKernel)
