"""The server step matches the reference bit for bit, for any dtype, tile and alignment."""

from functools import partial

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.reducer.mean_folds import FLOATS
from support.reducer.reference import NUMPY
from support.sweeps import examples

from gradsharding._tools.verification import reference
from gradsharding_reducer.findings import Findings
from gradsharding_reducer.methods import METHODS, built_in
from gradsharding_reducer.methods.base import FoldMemory, Segment
from gradsharding_reducer.task import DTYPES, FaultKind
from gradsharding_reducer.tiles import TILE

pytestmark = pytest.mark.usefixtures("either_kernels")

NAMES = [name for name, method in built_in().items() if method.needs_base]


def stepped(name, segments, updates, base, vectors, deltas=False, shift=0, tile=TILE):
    """Fold one mixed-dtype block. Return the model and state vectors as bytes, and the findings."""
    method, findings = METHODS[name], Findings()
    elements = sum(count for _, count in segments)
    memory = FoldMemory(
        np.full(elements * 8, 255, np.uint8),
        np.full(method.memory(len(updates)).scratch, 255, np.uint8),
    )
    fold = method.fold([3] * len(updates), method.completed({}), memory, findings)
    fold._tile = tile
    placed, offset, element = [], 0, 0
    for dtype, count in segments:
        placed.append(Segment(dtype, offset, element, count))
        offset += count * DTYPES[dtype]
        element += count
    fold.begin(0, tuple(placed))
    for i, update in enumerate(updates):
        fold.add(i, shifted(update, shift))
    floats = sum(count for dtype, count in segments if dtype in FLOATS)
    results = [shifted(bytes(4 * floats), shift) for _ in method.vectors]
    fold.before(deltas, shifted(base, shift), [shifted(v, shift) for v in vectors], results)
    out = shifted(bytes(offset), shift)
    fold.finish(out)
    return [out.tobytes(), *(result.tobytes() for result in results)], findings


def shifted(body, shift):
    """Return a copy that is misaligned by ``shift`` bytes."""
    memory = np.zeros(len(body) + shift, np.uint8)
    memory[shift:] = np.frombuffer(body, np.uint8)
    return memory[shift:]


def reference_result(name, segments, updates, base, vectors, deltas=False):
    """Compute the outputs of ``stepped`` with the reference implementation."""
    method = METHODS[name]
    optimizer = partial(reference.OPTIMIZERS[name], **method.completed({}))
    outputs, offset, state = [b""] * method.outputs, 0, 0
    for dtype, count in segments:
        end = offset + count * DTYPES[dtype]
        after = state + (4 * count if dtype in FLOATS else 0)
        old = [reference.widen("F32", v[state:after]) for v in vectors]
        model, new = reference.server_step(
            dtype,
            [update[offset:end] for update in updates],
            [3] * len(updates),
            base[offset:end],
            old or [np.float64(0.0)] * len(method.vectors),
            deltas,
            optimizer,
        )
        for i, body in enumerate([model, *new]):
            outputs[i] += body
        offset, state = end, after
    return outputs


def body(random, segments, scale=1.0):
    parts = []
    for dtype, count in segments:
        if dtype == "BOOL":
            parts.append(np.resize(np.array([0, 1, 1], np.uint8), count).tobytes())
        elif dtype in FLOATS:
            values = random.standard_normal(count) * scale
            parts.append(reference.narrow(dtype, values))
        else:
            parts.append(random.integers(0, 100, count).astype(NUMPY[dtype]).tobytes())
    return b"".join(parts)


@st.composite
def cases(draw):
    kinds = st.tuples(st.sampled_from(sorted(DTYPES)), st.integers(1, 60))
    return draw(st.lists(kinds, min_size=1, max_size=5)), draw(st.integers(0, 2**32 - 1))


@settings(max_examples=examples(100))
@given(
    cases(),
    st.sampled_from(NAMES),
    st.sampled_from([4, 16, TILE]),
    st.integers(0, 7),
    st.booleans(),
    st.booleans(),
)
def test_any_block_matches_reference(case, name, tile, shift, deltas, has_state):
    segments, seed = case
    random = np.random.default_rng(seed)
    base = body(random, segments)
    updates = [body(random, segments) for _ in range(3)]
    floats = sum(count for dtype, count in segments if dtype in FLOATS)
    vectors = []
    if has_state:
        vectors = [
            np.abs(random.standard_normal(floats)).astype(np.float32).tobytes()
            for _ in METHODS[name].vectors
        ]
    got, findings = stepped(name, segments, updates, base, vectors, deltas, shift, tile)
    assert not findings
    assert got == reference_result(name, segments, updates, base, vectors, deltas)


@pytest.mark.parametrize("name", NAMES)
def test_many_tiles(name):
    segments = [("F32", 100_001), ("I64", 7), ("BF16", 70_003)]
    random = np.random.default_rng(1)
    base, updates = body(random, segments), [body(random, segments) for _ in range(2)]
    vectors = [np.ones(170_004, np.float32).tobytes()] * len(METHODS[name].vectors)
    got, findings = stepped(name, segments, updates, base, vectors)
    assert not findings
    assert got == reference_result(name, segments, updates, base, vectors)


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("deltas", [False, True])
def test_infinities(dtype, deltas):
    """All updates share an infinity at index 3. Only the base has one at index 6."""
    segments = [("U8", 5), (dtype, 9)]
    random = np.random.default_rng(2)

    def with_infinity(at):
        data = bytearray(body(random, segments))
        width = DTYPES[dtype]
        infinity = reference.narrow(dtype, np.array([-np.inf]))
        data[5 + at * width : 5 + (at + 1) * width] = infinity
        return bytes(data)

    updates, base = [with_infinity(3) for _ in range(3)], with_infinity(6)
    got, findings = stepped("FedAdam", segments, updates, base, [], deltas)
    if deltas:
        assert not findings
        assert got == reference_result("FedAdam", segments, updates, base, [], deltas)
        values = reference.widen(dtype, got[0][5:])
        assert list(np.flatnonzero(np.isinf(values))) == [3, 6]
    else:
        (fault,) = findings.faults.values()
        assert (fault.kind, fault.offset) == (
            FaultKind.BASE_NOT_FINITE,
            5 + 6 * DTYPES[dtype],
        )


def test_fault_reports_first_model_offset():
    segments = [("I16", 4), ("F16", 10)]
    random = np.random.default_rng(3)
    base, updates = body(random, segments), [body(random, segments)] * 2
    momentum = np.zeros(10, np.float32)
    momentum[[7, 8]] = np.nan, 1e9
    _, findings = stepped("FedAvgM", segments, updates, base, [momentum.tobytes()])
    assert findings.faults[FaultKind.STATE_NOT_FINITE].offset == 8 + 2 * 7


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("deltas", [False, True])
def test_overflowing_sum_is_not_divergence(name, deltas):
    """The sum overflows at the third element, which no learning rate could fix."""
    huge = np.array([0.0, 1.0, 1.7e308, -1.0, 0.0]).tobytes()
    base = np.zeros(5).tobytes()
    _, findings = stepped(name, [("F64", 5)], [huge] * 3, base, [], deltas)
    assert {kind: fault.offset for kind, fault in findings.faults.items()} == {
        FaultKind.OVERFLOW: 16
    }


def test_overflowing_step_is_divergence():
    far = np.array([1e200, 0.0]).tobytes()
    _, findings = stepped("FedAvgM", [("F64", 2)], [far], np.zeros(2).tobytes(), [])
    assert list(findings.faults) == [FaultKind.DIVERGED]
