"""Inputs for the native kernels."""

import numpy as np

from gradsharding_reducer import elements

FLOATS = ("F32", "BF16", "F16", "F64")


def from_floats(dtype, values):
    if dtype == "BF16":
        return (values.astype("<f4").view("<u4") >> 16).astype("<u2")
    return values.astype(elements.of(dtype).numpy).view(elements.of(dtype).bits)


def table(random, dtype, style, sources, length):
    """Return the element bits of each update."""
    kind, shape = elements.of(dtype), (sources, length)
    if not kind.dtype.is_float:
        return random.integers(0, 3, shape, kind.bits)
    infinity = kind.dtype.infinity
    signs = random.integers(0, 2, shape, kind.bits) * kind.bits.type(kind.dtype.sign)
    limits = {"any bits": infinity, "subnormal": infinity & -infinity, "zeros": 2}
    if style in limits:
        bits = random.integers(0, limits[style], shape, kind.bits)
        if style == "zeros":
            bits[:, ::2] = 0
            signs[:, ::4] = kind.dtype.sign
        return bits | signs
    if style == "ties":
        return from_floats(dtype, random.integers(0, 4, shape)) | signs
    bits = from_floats(dtype, random.standard_normal(shape))
    source, at = random.integers(sources), random.choice([0, length - 1, random.integers(length)])
    if style == "shared infinity":
        bits[:, at] = int(signs[0, 0]) | infinity
    elif style != "normal":
        bits[source, at] = int(signs[0, 0]) | (infinity + (style == "nan"))
    return bits


def unaligned(random, data):
    """Copy bytes to the very end of an allocation, where a sanitizer sees any overrun."""
    shift = random.integers(8)
    buffer = np.empty(shift + len(data), np.uint8)[shift:]
    buffer[:] = data
    return buffer
