"""Widen, round and validate the elements of each dtype. No I/O.

Every operation works on a *tile* of at most TILE elements, which fits the L2 cache, and writes to
memory supplied by the caller. Elements read from a store need not be aligned.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from gradsharding_reducer import dtypes
from gradsharding_reducer.dtypes import Dtype, Kind
from gradsharding_reducer.findings import BadKind
from gradsharding_reducer.kernels import mean as mean_kernels
from gradsharding_reducer.tiles import SCRATCH_BYTES, TILE

if TYPE_CHECKING:
    from numpy.typing import NDArray

    type Bytes = NDArray[np.uint8]
    type Doubles = NDArray[np.float64]
    type Flags = NDArray[np.bool_]

_EXACT = 2**53
"""float64 represents every integer up to this magnitude exactly."""


class Scratch:
    """Working memory reused by every tile: one float64 and 32 more bits per element."""

    def __init__(self, memory: Bytes | None = None) -> None:
        """``memory`` must have SCRATCH_BYTES bytes and be aligned to 8."""
        memory = np.empty(SCRATCH_BYTES, np.uint8) if memory is None else memory
        self.wide = memory[: TILE * 8].view(np.float64)
        self.small = memory[TILE * 8 : TILE * 12].view(np.uint32)
        self.flags = self.small.view(np.bool_)[:TILE]
        self.half = self.small.view(np.uint16)[:TILE]


class Elements:
    """Arithmetic for one dtype. This class handles ``Kind.FLOAT``, subclasses the other kinds."""

    bad_kind: ClassVar[BadKind] = BadKind.NON_FINITE
    """The category under which this type's bad values are reported."""

    def __init__(self, dtype: Dtype) -> None:
        self.dtype = dtype
        self.width = dtype.width
        self.numpy = np.dtype(dtype.numpy)
        self.bits = np.dtype(f"<u{dtype.width}")
        """Unsigned integers of the same width."""
        self.exponent = dtype.infinity or 0
        """The mask of the exponent bits."""

    def widen(self, x: NDArray[Any], out: Doubles, scratch: Scratch) -> None:
        """Convert to float64. Exact except for integers beyond 2^53, which are bad values."""
        np.copyto(out, x, casting="unsafe")

    def narrow(self, wide: Doubles, out: NDArray[Any], scratch: Scratch) -> None:
        """Round from float64 once, to nearest, ties to even. May overwrite ``wide``."""
        np.copyto(out, wide, casting="unsafe")

    def first_bad(self, x: NDArray[Any], scratch: Scratch) -> int | None:
        """Return the index of the first NaN, infinite or out-of-range element, or None."""
        flags = np.isfinite(x, out=scratch.flags[: len(x)])
        return None if flags.all() else int(flags.argmin())


class _Half(Elements):
    def narrow(self, wide: Doubles, out: NDArray[Any], scratch: Scratch) -> None:
        """Use the native kernel up to the first non-finite value: numpy is slow at this."""
        native = mean_kernels.load()
        done = 0
        if native is not None and wide.flags.c_contiguous and out.flags.c_contiguous:
            done = native.divide(self.dtype.name, wide, 1.0, out)
        if done < len(wide):
            self._narrow(wide[done:], out[done:], scratch)

    def _narrow(self, wide: Doubles, out: NDArray[Any], scratch: Scratch) -> None:
        super().narrow(wide, out, scratch)

    def first_bad(self, x: NDArray[Any], scratch: Scratch) -> int | None:
        mask = self.exponent
        exponents = np.bitwise_and(x.view(np.uint16), mask, out=scratch.half[: len(x)])
        return int(exponents.argmax()) if exponents.max() == mask else None


class _BFloat(_Half):
    def widen(self, x: NDArray[Any], out: Doubles, scratch: Scratch) -> None:
        wide = scratch.small[: len(x)]
        np.copyto(wide, x)
        np.left_shift(wide, 16, out=wide)
        np.copyto(out, wide.view(np.float32))

    def _narrow(self, wide: Doubles, out: NDArray[Any], scratch: Scratch) -> None:
        """Round on the bits: drop 45 of 52 fraction bits, rebias the exponent from 1023 to 127."""
        step = TILE // 2  # the second scratch array holds half a tile of 64 bits
        for start in range(0, len(wide), step):
            tile = wide[start : start + step]
            bits = tile.view(np.uint64)
            rounded = scratch.wide.view(np.uint64)[: len(tile)]
            other = scratch.small.view(np.uint64)[: len(tile)]
            np.bitwise_and(bits, 2**63 - 1, out=other)
            np.right_shift(other, 45, out=rounded)
            np.bitwise_and(rounded, 1, out=rounded)  # the lowest kept bit: ties go to even
            np.add(rounded, other, out=rounded)
            np.add(rounded, 2**44 - 1, out=rounded)
            np.right_shift(rounded, 45, out=rounded)
            np.subtract(rounded, 896 << 7, out=rounded)
            np.minimum(rounded, self.exponent, out=rounded)
            tiny = np.less(other, _SMALLEST_NORMAL).nonzero()[0]
            if len(tiny):
                # Subnormal: the fraction counts in steps of 2^-133, and scaling by a power of two
                # is exact.
                rounded[tiny] = np.rint(np.abs(tile[tiny]) * 2.0**133).astype(np.uint64)
            np.right_shift(bits, 48, out=other)
            np.bitwise_and(other, self.dtype.sign, out=other)
            np.bitwise_or(rounded, other, out=rounded)
            np.copyto(out[start : start + step], rounded, casting="unsafe")


_SMALLEST_NORMAL = np.uint64((1023 - 126) << 52)
"""Bits of 2^-126 as float64."""


class _Integer(Elements):
    bad_kind = BadKind.OUT_OF_RANGE

    def __init__(self, dtype: Dtype) -> None:
        super().__init__(dtype)
        limits = np.iinfo(self.numpy)
        self._above = int(limits.max) > _EXACT
        self._below = int(limits.min) < -_EXACT

    def narrow(self, wide: Doubles, out: NDArray[Any], scratch: Scratch) -> None:
        np.rint(wide, out=wide)
        np.copyto(out, wide, casting="unsafe")

    def first_bad(self, x: NDArray[Any], scratch: Scratch) -> int | None:
        above = self._above and x.max() > _EXACT
        below = self._below and x.min() < -_EXACT
        if not above and not below:
            return None
        flags = x > _EXACT
        return first(flags | (x < -_EXACT) if below else flags)


class _Bool(Elements):
    bad_kind = BadKind.NOT_BOOL

    def first_bad(self, x: NDArray[Any], scratch: Scratch) -> int | None:
        return first(x > 1) if x.max() > 1 else None


_KINDS: dict[Kind, type[Elements]] = {
    Kind.FLOAT: Elements, Kind.HALF: _Half, Kind.BFLOAT: _BFloat, Kind.INTEGER: _Integer, Kind.BOOL: _Bool,
}  # fmt: skip


@cache
def of(dtype: str) -> Elements:
    """Return the arithmetic for the named dtype."""
    record = dtypes.ALL[dtype]
    return _KINDS[record.kind](record)


def first(flags: Flags) -> int | None:
    """Return the index of the first set flag, or None."""
    index = int(flags.argmax())
    return index if flags[index] else None
