"""Base plus aggregate and patches, in whole invocations: bits, residuals, infinities and faults."""

from dataclasses import replace

import numpy as np
import pytest
from support.reducer.object_server import ObjectServer
from support.reducer.patch_cases import ROUNDS, check
from support.reducer.stepped import (
    COPIED,
    Case,
    Tensor,
    decoded,
    encoded,
    invoke,
    outputs,
    without_first_part,
)
from support.sweeps import crossed, soak

from gradsharding._tools.verification.reference import widen
from gradsharding_reducer.task import (
    DTYPES,
    FLOATS,
    BadKind,
    BadValue,
    Fault,
    FaultKind,
    Outcome,
)
from gradsharding_reducer.tiles import TILE

pytestmark = pytest.mark.usefixtures("either_kernels")

MODEL = [
    Tensor("U8", 3),
    Tensor("F32", 2 * 256, "int4"),
    Tensor("F32", 2100, "int4"),  # shares the previous tensor's span
    Tensor("I64", 1),
    Tensor("F32", 7, treatment=COPIED),
    Tensor("BF16", 2305, "int8"),
    Tensor("I8", 9, treatment="i"),
    Tensor("F16", 300),
    Tensor("F32", 11, treatment="f"),
    Tensor("BOOL", 5),
    Tensor("F64", 777, "int8"),
    Tensor("F16", 255, "int4"),
    Tensor("BF16", 3000, treatment=COPIED),
]
SOME = ["mean", "odd median", "bulyan", "diloco"]


@pytest.fixture(scope="module")
def server():
    with ObjectServer() as server:
        yield server


@crossed(name=ROUNDS, patches=[False, True])
def test_bits_do_not_depend_on_blocks_or_parts(server, name, patches):
    case = Case.random(MODEL, patches=patches, **ROUNDS[name])
    found = check(server, case)
    case.state = found[1 : len(found) - patches]
    check(server, case, range_bytes=4096, part_bytes=9001)


@crossed(name=ROUNDS, is_streamed=[False, True])
def test_bits_are_the_same_with_parts_in_files(server, name, is_streamed):
    case = Case.random(MODEL, **ROUNDS[name])
    case.state = check(server, case, has_parts_in_files=True)[1:-1]
    sizes = {"range_bytes": 4096, "part_bytes": 9001}
    check(server, case, has_parts_in_files=True, is_streamed=is_streamed, **sizes)


@pytest.mark.parametrize("name", ["noisy", "even median", soak("trimmed"), soak("bulyan"), "yogi"])
def test_encoded_updates_are_patched(server, name):
    case = Case.random(MODEL, encodings=("int4", "BF16", None, "int8", "F64"), **ROUNDS[name])
    case.state = check(server, case)[1:-1]
    check(server, case, range_bytes=4096, part_bytes=9001)


@pytest.mark.parametrize("name", ["mean", "even median", "diloco"])
def test_tensors_longer_than_a_tile(server, name):
    tensors = [Tensor("I32", 1), Tensor("BF16", TILE + 40_001, "int4"), Tensor("F32", 40_001)]
    case = Case.random(tensors, encodings=(None, "int8"), **ROUNDS[name])
    case.put(None, 1, TILE + 33_000, -np.inf)
    case.state = check(server, case)[1:-1]
    check(server, case)


def test_sorted_tiles_shorter_than_a_block(server):
    """The memory for sorting holds only 120 decoded elements of 1,030 updates."""
    options = {**ROUNDS["bulyan"], "sources": 1030}
    check(server, Case.random([Tensor("F32", 600, "int8")], encodings=("int4",), **options))


def test_copied_blocks_add_nothing_to_state_or_patch(server):
    gap = Tensor("F32", 70_000, treatment=COPIED)
    case = Case.random([gap, Tensor("F32", 300, "int8"), gap, Tensor("F16", 5), gap])
    _, residual, patch = check(server, case, part_bytes=200_000)
    assert (len(residual), len(patch)) == (4 * 305, 2 * 260 + 10)


@pytest.mark.parametrize("name", ["mean", "even median", "trimmed", "bulyan"])
def test_statistics_skip_residual(server, name):
    tensors = [Tensor("F32", 300, "int8"), Tensor("BF16", 9, treatment="u"), Tensor("F32", 300)]
    case = Case.random(tensors, **ROUNDS[name])
    case.state = [np.ones(609, "<f4").tobytes()]
    _, residual, _ = check(server, case)
    assert residual[1200:1236] == bytes(36)


def test_statistics_skip_optimizer_and_residual(server):
    tensors = [Tensor("F32", 300, "int8"), Tensor("F32", 9, treatment="u"), Tensor("BF16", 300)]
    case = Case.random(tensors, method="FedAdam")
    case.state = [np.ones(609, "<f4").tobytes()] * 3
    _, *vectors, _ = check(server, case)
    assert [vector[1200:1236] for vector in vectors] == [bytes(36)] * 3


def test_optimizer_state_without_residual(server):
    case = Case.random(MODEL, method="FedAdam", patches=False)
    check(server, replace(case, state=check(server, case)[1:], patches=True), range_bytes=8192)


def test_partial_invocations_write_same_outputs(server):
    case = Case.random(MODEL, **ROUNDS["diloco"])
    case.state = case.expected()[1:-1]
    task, parts = replace(case.task(server, part_bytes=5000), budget_seconds=0.0), []
    while (result := invoke(server, task)).outcome is Outcome.PARTIAL:
        assert [part.output for part in result.parts] == [0, 1, 2, 3]
        parts += result.parts
        task = without_first_part(task)
    assert len(parts) > 4
    assert outputs(server, [*parts, *result.parts]) == case.expected()


@pytest.mark.parametrize("encoding", ["int8", "int4"])
@pytest.mark.parametrize("dtype", FLOATS)
def test_base_plus_patch_is_the_model(server, dtype, encoding):
    case = Case.random([Tensor(dtype, 1000, encoding)], scale=0.3)
    for element, value in enumerate([-0.0, np.inf, -np.inf, 6e-8], start=510):
        case.put(None, 0, element, value)
    model, _, patch = check(server, case)
    assert encoded(dtype, widen(dtype, case.base[0]) + decoded(encoding, patch, 1000)) == model


@pytest.mark.parametrize("encoding", ["int4", None])
def test_residual_carries_steps_below_bf16_precision(server, encoding):
    """1 + 2^-10 rounds to 1, so eight such steps move the model only if they add up."""
    ones, step = encoded("BF16", np.ones(256)), encoded("BF16", np.full(256, 2.0**-10))
    case = Case([Tensor("BF16", 256, encoding)], [ones], [[("BF16", step)]])
    assert check(server, replace(case, patches=False)) == [ones]
    for _ in range(8):
        model, residual, _ = check(server, case)
        case.base, case.state = [model], [residual]
    assert set(widen("BF16", model)) == {1 + 2.0**-7}
    assert not widen("F32", residual).any()


@pytest.mark.parametrize("patches", [False, True])
@pytest.mark.parametrize("name", SOME)
def test_infinities_are_preserved(server, name, patches):
    tensors = [Tensor(dtype, 300, patch) for dtype in FLOATS for patch in (None, "int8")]
    case = Case.random(tensors, patches=patches, **ROUNDS[name])
    case.state = case.expected()[1 : -1 if patches else None]
    for number, tensor in enumerate(tensors):
        for element in (1, 2, 3):
            case.put(None, number, element, -np.inf)
        for source in range(len(case.updates)):
            case.put(source, number, 2, -np.inf)
            case.put(source, number, 3, np.inf)
            if not tensor.patch:
                case.put(source, number, 4, np.inf)
    model = check(server, case)[0]
    last = -np.inf if patches else np.inf
    assert widen("F16", model[2:10]).tolist() == [-np.inf, -np.inf, last, np.inf]


def faults(server, case):
    result, found = case.run(server)
    assert (result.outcome, result.bad, found) == (Outcome.BAD_VALUES, (), [])
    return result.faults


@pytest.mark.parametrize("name", SOME)
@pytest.mark.parametrize(
    ("dtype", "patch", "base", "delta", "kind", "element"),
    [
        ("F32", "int8", np.nan, 0.0, FaultKind.BASE_NOT_FINITE, 300),
        ("F32", "int8", 1.0, np.inf, FaultKind.DIVERGED, 300),
        ("F16", "int4", 60_000.0, 60_000.0, FaultKind.DIVERGED, 300),
        ("BF16", None, 3e38, 1e38, FaultKind.DIVERGED, 300),
        ("F64", None, 1e300, 1e200, FaultKind.DIVERGED, 300),  # in the F32 residual
        ("F64", "int4", 0.0, 3e39, FaultKind.DIVERGED, 256),  # in the block's scale
    ],
)
def test_fault_names_first_element(server, name, dtype, patch, base, delta, kind, element):
    case = Case.random([Tensor(dtype, 1024, patch)], **ROUNDS[name])
    case.put(None, 0, 300, base)
    for source in range(len(case.updates)):
        case.put(source, 0, 300, delta)
    assert faults(server, case) == (Fault(kind, element * DTYPES[dtype]),)


@pytest.mark.parametrize("name", ["mean", "trimmed", "bulyan"])
def test_overflowing_sum_is_not_a_shared_infinity(server, name):
    case = Case.random([Tensor("F64", 512, "int8")], **ROUNDS[name])
    for source in range(len(case.updates)):
        case.put(source, 0, 300, 1e308)
    assert faults(server, case) == (Fault(FaultKind.OVERFLOW, 2400),)


def test_residual_must_be_finite(server):
    case = Case.random([Tensor("BF16", 512, "int8")])
    case.state = [np.where(np.arange(512) == 300, np.nan, 0).astype("<f4").tobytes()]
    assert faults(server, case) == (Fault(FaultKind.STATE_NOT_FINITE, 600),)


@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.parametrize("name", SOME)
def test_bad_update_is_blamed(server, name, value):
    case = Case.random([Tensor("F16", 512, "int8")], **ROUNDS[name])
    case.put(1, 0, 300, value)
    result, found = case.run(server)
    assert (result.bad, result.faults, found) == ((BadValue(1, 600, BadKind.NON_FINITE),), (), [])
