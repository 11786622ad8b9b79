"""The sorting methods decode updates exactly, round once, and blame the right update."""

import numpy as np
import pytest
from support.reducer.object_server import ObjectServer
from support.reducer.patch_cases import ROUNDS, check
from support.reducer.stepped import Case, Tensor

from gradsharding._tools.verification.reference import widen
from gradsharding_reducer.task import DTYPES, FLOATS, BadKind, BadValue

pytestmark = [
    pytest.mark.usefixtures("either_kernels"),
    pytest.mark.parametrize("name", ["odd median", "even median", "trimmed", "bulyan"]),
]


@pytest.fixture(scope="module")
def server():
    with ObjectServer() as server:
        yield server


def case_of(name, tensors, encodings, **options):
    options = {**ROUNDS[name], **options}
    return Case.random(tensors, encodings=encodings, patches=False, has_base=False, **options)


@pytest.mark.parametrize("encodings", [("int8",), ("int4", "F16", "F64", None, "BF16"), ("F32",)])
def test_bits_do_not_depend_on_blocks(server, name, encodings):
    tensors = [*(Tensor(dtype, 1100) for dtype in FLOATS), Tensor("I16", 3), Tensor("F32", 300)]
    case = case_of(name, tensors, encodings)
    check(server, case)
    check(server, case, range_bytes=4100, part_bytes=7001)


def test_many_updates_need_several_tiles(server, name):
    check(server, case_of(name, [Tensor("BF16", 9001)], ("int4", "int8", None), sources=50))


def test_infinity_is_shared_across_dtypes(server, name):
    case = case_of(name, [Tensor("BF16", 600)], FLOATS)
    for source in range(len(case.updates)):
        case.put(source, 0, 300, -np.inf)
    assert widen("BF16", check(server, case)[0])[300] == -np.inf


@pytest.mark.parametrize(
    ("value", "kind"),
    [(np.nan, BadKind.NON_FINITE), (np.inf, BadKind.NON_FINITE), (7e4, BadKind.OVERFLOWS_OUTPUT)],
)
def test_bad_value_has_canonical_offset(server, name, value, kind):
    case = case_of(name, [Tensor("U8", 1), Tensor("F16", 40_000)], ("int8", "F32", None))
    case.put(1, 1, 39_000, value)
    assert case.run(server)[0].bad == (BadValue(1, 1 + 39_000 * DTYPES["F16"], kind),)


def test_bad_scale_blames_only_its_update(server, name):
    case = case_of(name, [Tensor("F32", 600)], (None, "int8"))
    _, data = case.updates[1][0]
    case.updates[1][0] = "int8", data[:260] + np.float32(np.inf).tobytes() + data[264:]
    assert case.run(server)[0].bad == (BadValue(1, 1024, BadKind.SCALE_NOT_FINITE),)
