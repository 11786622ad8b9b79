"""Compare the numpy code on the arithmetic page with the reference implementations."""

import math
import re

import numpy as np
import pytest
from support.doc_pages import rows, text
from support.reducer.object_server import ObjectServer
from support.reducer.stepped import Case, Tensor

from gradsharding._coordinator.planning.sizing.request import SizingRequest
from gradsharding._coordinator.planning.sizing.sizes import choose
from gradsharding._tools.verification import reference
from gradsharding.errors import RoundFailed
from gradsharding_reducer.methods import METHODS


def block(page_text, name):
    found = re.search(
        rf"^```python\n((?:(?!```).)*def {name}\(.*?)^```", page_text, re.DOTALL | re.MULTILINE
    )
    return found[1]


@pytest.mark.parametrize("dtype", sorted(set(reference._NUMPY) - {"BOOL"}))
def test_median_matches_reference(dtype):
    space = {}
    exec(block(text("reference/arithmetic.md"), "coordinate_wise_median"), space)
    random = np.random.default_rng(7)
    kind = np.dtype(reference._NUMPY[dtype])
    values = [np.r_[random.standard_normal(999) * 50, 0.0, -0.0] for _ in range(4)]
    values[1][-2:] = values[1][:-3:-1]
    updates = [(np.abs(value) if kind.kind == "u" else value).astype(kind) for value in values]
    for crowd in (updates, updates[1:]):
        documented = space["coordinate_wise_median"](crowd)
        assert documented.tobytes() == reference.median(
            dtype, [update.tobytes() for update in crowd], [1] * len(crowd)
        )


@pytest.mark.parametrize("beta", [0, 0.2, 0.29, 0.49])
@pytest.mark.parametrize("dtype", sorted(set(reference._NUMPY) - {"BOOL"}))
def test_trimmed_mean_matches_reference(dtype, beta):
    space = {}
    exec(block(text("reference/arithmetic.md"), "mean_of_the_middle"), space)
    random = np.random.default_rng(7)
    kind = np.dtype(reference._NUMPY[dtype])
    values = [np.r_[random.standard_normal(999) * 50, 0.0, -0.0] for _ in range(7)]
    values[1][-2:] = values[1][:-3:-1]
    updates = [(np.abs(value) if kind.kind == "u" else value).astype(kind) for value in values]
    documented = space["mean_of_the_middle"](updates, beta)
    assert documented.tobytes() == reference.trimmed_mean(
        dtype, [update.tobytes() for update in updates], [1] * len(updates), beta
    )


@pytest.mark.parametrize("byzantine", [0, 1, 3])
@pytest.mark.parametrize("dtype", sorted(set(reference._NUMPY) - {"BOOL"}))
def test_bulyan_matches_reference(dtype, byzantine):
    space = {}
    exec(block(text("reference/arithmetic.md"), "mean_around_the_median"), space)
    random = np.random.default_rng(7)
    kind = np.dtype(reference._NUMPY[dtype])
    values = [np.r_[random.standard_normal(999) * 50, 0.0, -0.0] for _ in range(9)]
    values[1][-2:] = values[1][:-3:-1]
    updates = [(np.abs(value) if kind.kind == "u" else value).astype(kind) for value in values]
    documented = space["mean_around_the_median"](updates, byzantine)
    assert documented.tobytes() == reference.around_median(
        dtype, [update.tobytes() for update in updates], [1] * len(updates), byzantine
    )


def test_clipping_matches_reference():
    space = {}
    exec(block(text("reference/arithmetic.md"), "clipped_mean"), space)
    random = np.random.default_rng(7)
    base = random.standard_normal(9000).astype(np.float32)
    updates = [base + random.standard_normal(9000).astype(np.float32) * i for i in range(1, 4)]
    documented = space["clipped_mean"](
        [u.astype(np.float64) for u in updates], [3, 7, 5], base, 120.0
    )
    norms = [
        math.sqrt(math.fsum(reference.squared_norm("F32", u.tobytes(), base.tobytes())))
        for u in updates
    ]
    factors = [reference.clip_factor(norm, 120.0) for norm in norms]
    assert 1.0 in factors
    assert min(factors) < 1
    bodies = [u.tobytes() for u in updates]
    ours = reference.clipped_mean("F32", bodies, [3, 7, 5], factors, base.tobytes())
    np.testing.assert_allclose(documented, np.frombuffer(ours, "<f4"), rtol=2e-7, atol=1e-7)


def test_krum_matches_reference():
    space = {}
    exec(block(text("reference/arithmetic.md"), "krum_scores"), space)
    random = np.random.default_rng(7)
    updates = [random.standard_normal(9000).astype(np.float32) for _ in range(9)]
    sums = reference.squared_distances("F32", [update.tobytes() for update in updates])
    scores = reference.krum_scores([math.fsum(row) for row in sums], 9, 2)
    np.testing.assert_allclose(space["krum_scores"](updates, 2), scores, rtol=1e-12)


@pytest.mark.parametrize("dtype", ["U8", "U16", "U32", "U64"])
def test_modular_sum_matches_reference(dtype):
    space = {}
    exec(block(text("reference/arithmetic.md"), "modular_sum"), space)
    random = np.random.default_rng(7)
    kind = np.dtype(reference._NUMPY[dtype])
    most = np.iinfo(kind).max
    updates = [random.integers(0, most, 999, kind, endpoint=True) for _ in range(4)]
    assert space["modular_sum"](updates).tobytes() == reference.modular_sum(
        dtype, [update.tobytes() for update in updates], [1] * len(updates)
    )


@pytest.mark.parametrize("name", ["FedMedian", "FedTrimmedAvg"])
def test_minimum_memory_table_matches_planner(name):
    method = METHODS[name]
    common = {
        "size": 512 << 20,
        "header_bytes": 10_000,
        "shards": 8,
        "timeout_seconds": 300,
        "method": method,
    }
    table = rows(
        text("concepts/methods.md"), "| Updates | Range with 256 MiB | Minimum `memoryMiB` |"
    )
    assert len(table) == 6
    for updates, length, least in table:
        sources, mib = int(updates.replace(",", "")), int(least)
        number, unit = length.split()
        wanted = int(number) << {"KiB": 10, "MiB": 20}[unit]
        assert (
            wanted
            <= choose(SizingRequest(memory_mib=256, sources=sources, **common)).range_bytes
            <= 1.07 * wanted
        )
        assert choose(SizingRequest(memory_mib=mib, sources=sources, **common))
        if mib > 96:
            with pytest.raises(RoundFailed, match=rf"\b{mib - 1}\b.*\b{mib}\b") as error:
                choose(SizingRequest(memory_mib=mib - 1, sources=sources, **common))
            assert error.value.reason == "MethodNeedsMemory"


@pytest.mark.parametrize("dtype", sorted(set(reference._NUMPY) - {"BOOL"}))
def test_weighted_mean_matches_reference(dtype):
    space = {}
    exec(block(text("reference/arithmetic.md"), "weighted_mean"), space)
    random = np.random.default_rng(7)
    kind = np.dtype(reference._NUMPY[dtype])
    weights = [3, 1000, 17]
    values = [random.standard_normal(999) * 50 for _ in weights]
    updates = [(np.abs(value) if kind.kind == "u" else value).astype(kind) for value in values]
    documented = space["weighted_mean"](updates, weights)
    assert documented.tobytes() == reference.weighted_mean(
        dtype, [update.tobytes() for update in updates], weights
    )


@pytest.mark.parametrize(("encoding", "max_code"), [("int8", 127), ("int4", 7), (None, None)])
@pytest.mark.parametrize("dtype", ["F16", "F32", "F64"])
def test_patch_matches_reducer(dtype, encoding, max_code):
    space = {}
    exec(block(text("reference/arithmetic.md"), "patched"), space)
    case = Case.random([Tensor(dtype, 999, encoding)], sources=1)
    residual = np.linspace(-1e-3, 1e-3, 999, dtype=np.float32)
    case.state = [residual.tobytes()]
    with ObjectServer() as server:
        _, outputs = case.run(server)
    base = np.frombuffer(case.base[0], reference._NUMPY[dtype])
    documented = space["patched"](base, reference.widen(*case.updates[0][0]), residual, max_code)
    assert [array.tobytes() for array in documented] == outputs[:2]
