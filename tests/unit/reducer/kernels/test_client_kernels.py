"""A client's kernels give numpy's bits, and leave to numpy only what is not finite or whole."""

import numpy as np
import pytest
from support.reducer.kernel_inputs import FLOATS, table, unaligned

from gradsharding_reducer import elements
from gradsharding_reducer.kernels import client
from gradsharding_reducer.quantization import dequantize, quantize

COUNT, LIMIT = 3 * 256, float(np.finfo("f4").max)
STYLES = ("normal", "any bits", "subnormal", "zeros", "nan")
pytestmark = pytest.mark.parametrize("encoding", ["int8", "int4"])


def drawn(random, dtype, style):
    """Return stored values as a kernel takes them, and as float64."""
    (stored,), wide = table(random, dtype, style, 1, COUNT), np.empty(COUNT)
    kind = elements.of(dtype)
    kind.widen(stored.view(kind.numpy), wide, elements.Scratch())
    return (dtype, unaligned(random, stored.view(np.uint8)).data), wide


@pytest.mark.parametrize("base_dtype", [*FLOATS, None])
@pytest.mark.parametrize("dtype", FLOATS)
@np.errstate(all="ignore")
def test_delta_matches_numpy(dtype, base_dtype, encoding):
    random = np.random.default_rng(0)
    for style in STYLES:
        for has_residual in (False, True):
            (values, delta), base, residual = drawn(random, dtype, style), None, None
            if base_dtype:
                base, wide = drawn(random, base_dtype, style)
                delta -= wide
            if has_residual:
                (_, residual), wide = drawn(random, "F32", style)
                delta += wide
            found = client.load().quantize(encoding, values, base, residual, LIMIT)
            assert (found is not None) == (np.abs(delta) < LIMIT).all(), style
            if found is not None:
                blocks = quantize(encoding, delta)
                error = (delta - dequantize(encoding, blocks)).astype("<f4")
                assert [*map(bytes, found)] == [blocks.tobytes(), error.tobytes()], style


@pytest.mark.parametrize("dtype", FLOATS)
@np.errstate(all="ignore")
def test_patched_values_match_numpy(dtype, encoding):
    random, kind = np.random.default_rng(0), elements.of(dtype)
    for style in STYLES:
        for scale in (0, 2.0**-140, 2.0**-20, 0.01, 2.0**14, 2.0**126, np.inf):
            base, wide = drawn(random, dtype, style)
            blocks = quantize(encoding, random.standard_normal(COUNT) * scale)
            wide += dequantize(encoding, blocks)
            found = client.load().apply(encoding, unaligned(random, blocks).data, base)
            assert (found is not None) == np.isfinite(wide).all(), (style, scale)
            if found is not None:
                kind.narrow(wide, expected := np.empty(COUNT, kind.numpy), elements.Scratch())
                assert bytes(found) == expected.tobytes(), (style, scale)


def test_partial_block_and_value_at_the_limit_are_left_to_numpy(encoding):
    kernels, ones = client.load(), np.ones(300, "<f4").view(np.uint8).data
    assert kernels.quantize(encoding, ("F32", ones), None, None, LIMIT) is None
    assert kernels.quantize(encoding, ("F32", ones[:1024]), None, None, 1.0) is None
    assert kernels.apply(encoding, quantize(encoding, np.ones(300)).data, ("F32", ones)) is None


def test_short_buffer_is_rejected(encoding):
    values = "F32", memoryview(bytes(1024))
    with pytest.raises(ValueError, match="1024"):
        client.load().quantize(encoding, values, None, values[1][:1020], LIMIT)
    with pytest.raises(ValueError, match="got 100"):
        client.load().apply(encoding, values[1][:100], values)
