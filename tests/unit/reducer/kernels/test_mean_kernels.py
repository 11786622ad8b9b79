"""The mean's kernels give the bits and the findings of the numpy fold."""

import platform

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsharding_reducer import elements, kernels
from gradsharding_reducer.findings import Findings
from gradsharding_reducer.kernels import mean as mean_kernels
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import FoldMemory, Segment, add_all, takes_groups
from gradsharding_reducer.noise.gaussian import Gaussian
from gradsharding_reducer.task import DTYPES
from gradsharding_reducer.tiles import TILE

EXAMPLES = 150 if platform.machine() == "aarch64" else 400  # CI emulates arm64
FRACTION_BITS = {"F16": 10, "BF16": 7, "F32": 23, "F64": 52}
STYLES = ("ordinary", "any finite", "edges", "neighbors", "shared infinities", "non-finite")


def values(rng, dtype, style, sources, count):
    """Return one row of bytes per source."""
    shape, width = (sources, count), DTYPES[dtype]
    if dtype not in FRACTION_BITS:
        row = rng.integers(0, 2, count).astype(f"<u{width}")
        return np.tile(row, (sources, 1)).view(np.uint8)
    unit, sign = 1 << FRACTION_BITS[dtype], 1 << 8 * width - 1
    infinity = sign - unit
    one = infinity // 2 // unit * unit

    def among(*choices, size=shape):
        return rng.choice(np.array(choices, np.uint64), size)

    if style == "any finite":
        bits = rng.integers(0, infinity, shape, np.uint64) | among(0, sign)
    elif style == "edges":
        bits = among(0, 0, 1, 2, unit - 1, unit, one, infinity - 1) | among(0, sign)
    elif style == "neighbors":  # their means are often ties
        bits = rng.integers(0, infinity - 1, count, np.uint64) + among(0, 1)
        bits |= among(0, sign, size=count)
    else:
        bits = rng.integers(one - 4 * unit, one + unit, shape, np.uint64) | among(0, sign)
    if style in ("shared infinities", "non-finite"):
        shared = rng.random(count) < 0.05
        bits[:, shared] = among(infinity, infinity | sign, size=shared.sum())
    if style == "non-finite":
        odd = rng.random(shape) < 0.02
        bits[odd] = among(infinity, infinity | sign, infinity + 1, sign - 1, one, size=odd.sum())
    return bits.astype(f"<u{width}").view(np.uint8)


def misaligned(data, shift):
    """Copy bytes to the very end of an allocation, where a sanitizer detects any overrun."""
    copy = np.empty(len(data) + shift, np.uint8)[shift:]
    copy[:] = data
    return copy


def block(rng, layout, sources):
    """Return the segments and each source's bytes, given (dtype, style, count) per segment."""
    segments, columns, offset, element = [], [], 0, 0
    for dtype, style, count in layout:
        segments.append(Segment(dtype, offset, element, count))
        columns.append(values(rng, dtype, style, sources, count))
        offset, element = offset + count * DTYPES[dtype], element + count
    return segments, np.hstack(columns)


def run(variant, segments, rows, weights, group, tile, shift):
    """Fold one block, whose last row is the base, and return the outputs and the findings."""
    *updates, base = (misaligned(row, shift + i) for i, row in enumerate(rows))
    method = METHODS[variant if variant in METHODS else "FedAvg"]
    needs, findings = method.memory(len(updates)), Findings()
    count = sum(segment.elements for segment in segments)
    memory = FoldMemory(np.full(8 * count, 255, np.uint8), np.empty(needs.scratch, np.uint8))
    if variant == "clipped":
        factors = [1 / (1 + i / 3) for i in range(len(weights))]
        fold = method.clipped_fold(weights, factors, {}, memory, findings)
    else:
        fold = method.fold(weights, method.completed({"learningRate": 0.3}), memory, findings)
    if variant == "noisy":
        fold.add_noise(Gaussian(b"key", 0.1))
    fold._tile = tile
    assert takes_groups(fold) == (kernels.library() is not None)
    fold.begin(64, segments)
    for first in range(0, len(updates), group):
        add_all(fold, first, updates[first : first + group])
    floats = sum(segment.elements for segment in segments if segment.dtype in FRACTION_BITS)
    state = [np.zeros(4 * floats, np.uint8) for _ in method.vectors]
    if variant == "clipped" or method.needs_base:
        fold.before(False, base, (), state)
    out = misaligned(np.zeros_like(base), shift)
    fold.finish(out)
    return [output.tobytes() for output in (out, *state)], findings


def on_both_paths(function, *arguments):
    native = function(*arguments)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(kernels.VARIABLE, "numpy")
        return native, function(*arguments)


@settings(max_examples=EXAMPLES, derandomize=True, deadline=None)
@given(
    variant=st.sampled_from(["FedAvg", "FedAvg", "clipped", "noisy", "FedAdam"]),
    layout=st.lists(
        st.tuples(
            st.sampled_from([*FRACTION_BITS, *FRACTION_BITS, "I64", "U8", "BOOL"]),
            st.sampled_from(STYLES),
            st.integers(1, 150),
        ),
        min_size=1,
        max_size=3,
    ),
    weights=st.lists(st.integers(1, 3) | st.integers(1, 2**53), min_size=1, max_size=9),
    group=st.integers(1, 8),
    tile=st.sampled_from([7, 32, TILE]),
    shift=st.integers(0, 7),
    seed=st.integers(0, 2**32),
)
def test_fold_matches_numpy(variant, layout, weights, group, tile, shift, seed):
    segments, rows = block(np.random.default_rng(seed), layout, len(weights) + 1)
    native, plain = on_both_paths(run, variant, segments, rows, weights, group, tile, shift)
    assert native == plain


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("dtype", FRACTION_BITS)
def test_fold_matches_numpy_across_full_tiles(dtype, style):
    layout = [(dtype, "ordinary", TILE - 50), (dtype, style, 1001), (dtype, "ordinary", 99)]
    _, rows = block(np.random.default_rng(1), layout, 5)
    segments = [Segment(dtype, 0, 0, TILE + 1050)]
    native, plain = on_both_paths(run, "FedAvg", segments, rows, [1, 1, 1, 1], 3, TILE, 1)
    assert native == plain
    assert bool(native[1].bad) == (style == "non-finite")


@pytest.mark.parametrize("dtype", ["F16", "BF16"])
def test_rounding_matches_numpy_around_every_value_and_tie(dtype):
    kind, scratch = elements.of(dtype), elements.Scratch()
    exact = np.empty(kind.exponent)
    kind.widen(np.arange(kind.exponent, dtype=np.uint16).view(kind.numpy), exact, scratch)
    ties = exact + np.diff(exact, append=2 * exact[-1] - exact[-2]) / 2
    extremes = np.ldexp(1.0, np.arange(-1074, 1024))
    cases = [exact, ties, np.nextafter(ties, 0), np.nextafter(ties, np.inf), extremes]
    cases += [ties * (1 + side * 2.0**-bit) for bit in (12, 13, 24, 25) for side in (-1, 1)]

    def narrow(wide):
        out = np.empty(len(wide), kind.numpy)
        with np.errstate(all="ignore"):
            kind.narrow(wide.copy(), out, scratch)
        return out.tobytes()

    for wide in cases:
        native, plain = on_both_paths(narrow, np.concatenate([wide, -wide]))
        assert native == plain


@pytest.mark.parametrize("dtype", FRACTION_BITS)
def test_kernels_complete_finite_data_without_numpy(dtype):
    rows = list(values(np.random.default_rng(2), dtype, "ordinary", 3, 101))
    native, sums = mean_kernels.load(), np.empty(101)
    assert native.adder(rows, [1.0, 2.0, 3.0], sums, True).add(dtype, 0, 0, 101) == 101
    assert native.divide(dtype, sums, 6.0, rows[0]) == 101


def test_bindings_reject_buffers_that_do_not_fit():
    native, row, sums = mean_kernels.load(), np.zeros(40, np.uint8), np.zeros(10)
    adder = native.adder([row, row[:36]], [1.0, 1.0], sums, True)
    for offset, element, count in [(0, 0, 10), (4, 0, 9), (0, 2, 9), (-4, 0, 1), (0, -1, 1)]:
        with pytest.raises(ValueError, match="exceed"):
            adder.add("F32", offset, element, count)
    with pytest.raises(ValueError, match="weight per row"):
        native.adder([row], [], sums, True)
    with pytest.raises(ValueError, match="contiguous"):
        native.adder([row[::2]], [1.0], sums, True)
    for out in (row[:36], np.frombuffer(bytes(40), np.uint8)):
        with pytest.raises(ValueError, match="writable buffer for 10"):
            native.divide("F32", sums, 1.0, out)
