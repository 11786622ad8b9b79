"""The decoding kernels give the bits and the findings of numpy."""

import platform
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.reducer import encoded
from support.reducer.encoded import ENCODINGS

from gradsharding_reducer import kernels
from gradsharding_reducer.encoding import Section
from gradsharding_reducer.kernels import decode as decode_kernels
from gradsharding_reducer.kernels import mean as mean_kernels
from gradsharding_reducer.task import FLOATS, QUANTIZATIONS, Tuning, stored_bytes

EXAMPLES = 50 if platform.machine() == "aarch64" else 150  # CI emulates arm64
UNUSUAL = (0.0, -0.0, 1e-45, 511.0, 65519.0, 65520.0, -3e36, 3.4e38, 1e300, np.inf, -np.inf, np.nan)


def tensor(rng, encoding, count, unusual):
    """Return a tensor with a few values or scales out of ``unusual``, and infinities at element 3."""
    usual = encoded.random_tensor(rng, encoding, count)
    if not unusual or encoding not in ENCODINGS:
        return usual
    if encoding in FLOATS:
        values = np.where(rng.random(count) < 0.002, rng.choice(unusual, count), usual.values)
        values[3:4] = np.inf if np.inf in unusual else 1.0
        return encoded.plain(encoding, values)
    blocks = -(-count // 256)
    scales = np.where(rng.random(blocks) < 0.2, rng.choice(unusual, blocks), 0.01)
    with np.errstate(over="ignore"):
        return encoded.quantized(encoding, rng.integers(-8, 8, count), scales)


def at_the_end(data):
    """Copy bytes to the unaligned end of an allocation, where a sanitizer detects any overrun."""
    copy = np.empty(len(data) + 1, np.uint8)[1:]
    copy[:] = np.frombuffer(data, np.uint8)
    return copy


@settings(max_examples=EXAMPLES, derandomize=True, deadline=None)
@given(
    work=st.sampled_from(["mean", "base", "base", "clipped", "Norms", "Distances"]),
    model=st.lists(
        st.tuples(
            st.sampled_from([*FLOATS, "F32", "I64"]), st.sampled_from([1, 31, 256, 700, 4099, 9000])
        ),
        min_size=1,
        max_size=3,
    ),
    mixes=st.lists(
        st.lists(st.sampled_from([*ENCODINGS, "int8", "int4"]), min_size=1, max_size=2),
        min_size=1,
        max_size=2,
    ),
    repeats=st.integers(2, 3),
    unusual=st.lists(st.sampled_from(UNUSUAL), max_size=2),
    seed=st.integers(0, 2**32),
)
def test_folds_match_numpy(work, model, mixes, repeats, unusual, seed):
    rng = np.random.default_rng(seed)
    updates = [
        [
            tensor(rng, mix[i % len(mix)] if dtype in FLOATS else dtype, count, unusual)
            for i, (dtype, count) in enumerate(model)
        ]
        for mix in mixes
        for _ in range(repeats)
    ]
    weights = [int(n) for n in rng.choice([1, 3, 1000, 2**40 + 1], len(updates))]
    task, objects = encoded.make_task(model, updates, weights, tuning=Tuning(32768, 2))
    if work == "clipped":
        sources = tuple(replace(one, factor=rng.uniform(0.1, 1)) for one in task.sources)
        task = replace(task, sources=sources)
    elif work == "base":
        base = [tensor(rng, dtype, count, unusual) for dtype, count in model]
        task, objects = encoded.with_base(task, objects, base)
    elif work != "mean":
        task = replace(task, measure=work)
    task = encoded.in_parts(task, rng, 2, 4096 if task.measure else 1)
    output, result = encoded.run_locally(task, objects)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(kernels.VARIABLE, "numpy")
        expected, expected_result = encoded.run_locally(task, objects)
    assert (result.bad, result.faults) == (expected_result.bad, expected_result.faults)
    assert result.bad or result.faults or output == expected


@settings(max_examples=EXAMPLES, derandomize=True, deadline=None)
@given(
    encoding=st.sampled_from([*ENCODINGS, "int8", "int4"]),
    first=st.integers(0, 600),
    count=st.integers(1, 900),
    weights=st.lists(
        st.sampled_from([1.0, 7.0, 0.3, 2.0**29 - 1, 2.0**53 - 1]), min_size=1, max_size=9
    ),
    is_first=st.booleans(),
    seed=st.integers(0, 2**32),
)
def test_kernels_complete_finite_values(encoding, first, count, weights, is_first, seed):
    rng = np.random.default_rng(seed)
    tensors = [encoded.random_tensor(rng, encoding, first + count) for _ in weights]
    rows = [at_the_end(b"pad" + one.data) for one in tensors]
    skipped = first % 256 if encoding in QUANTIZATIONS else 0
    section = Section(
        encoding, 0, count, 3 + stored_bytes(encoding, first - skipped), skipped, 65520.0
    )
    out = np.empty(count)
    assert decode_kernels.load().decode(rows[0], section, out) == count
    assert out.tobytes() == tensors[0].values[first:].tobytes()
    sums = rng.standard_normal(count)
    expected = np.full(count, -0.0) if is_first else sums.copy()
    for weight, one in zip(weights, tensors, strict=True):
        expected += weight * one.values[first:]
    adder = mean_kernels.load().adder(rows, weights, sums, is_first)
    assert adder.add_section(section, 0, 0) == count
    assert sums.tobytes() == expected.tobytes()


@pytest.mark.parametrize("count", [3, 12])
def test_sum_with_the_base_stops_before_an_overflow(count):
    base, out, sums = (
        np.full(count, 65504, np.float16),
        np.zeros(count, np.float16),
        np.full(count, 31.9),
    )
    add_to_base = mean_kernels.load().add_to_base
    assert add_to_base("F16", sums, 2.0, base, out) == count
    assert out.tolist() == base.tolist()
    sums[-1] = 32.0
    assert count - 4 <= add_to_base("F16", sums, 2.0, base, out) < count


@pytest.mark.parametrize("scale", [np.nan, np.inf, 10_000.0])
@pytest.mark.parametrize("encoding", ["int8", "int4"])
def test_kernels_stop_before_an_unusual_scale(encoding, scale):
    row = at_the_end(encoded.quantized(encoding, np.ones(700), [1, scale, 1]).data)
    section, out, sums = Section(encoding, 0, 700, 0, 0, 65520.0), np.zeros(700), np.zeros(700)
    assert decode_kernels.load().decode(row, section, out) == 256
    assert mean_kernels.load().adder([row], [1.0], sums, True).add_section(section, 0, 0) == 256
    assert out.tolist() == sums.tolist() == [1.0] * 256 + [0.0] * 444


@pytest.mark.parametrize(
    ("count", "offset", "skipped", "room"),
    [(257, 0, 0, 999), (256, 1, 0, 999), (256, 0, 1, 999), (9, -1, 0, 999), (256, 0, 0, 255)],
)
def test_bindings_reject_short_buffers(count, offset, skipped, room):
    row, section = np.zeros(260, np.uint8), Section("int8", 0, count, offset, skipped, np.inf)
    with pytest.raises(ValueError, match=r"byte"):
        decode_kernels.load().decode(row, section, np.zeros(room))
    with pytest.raises(ValueError, match="exceed the buffers"):
        mean_kernels.load().adder([row], [1.0], np.zeros(room), True).add_section(section, 0, 0)
