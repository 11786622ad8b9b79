"""A task's patch must match its method, runs and parts, and ``work_of`` declares what it needs."""

import json
from dataclasses import replace

import pytest
from support.reducer.object_server import ObjectServer
from support.reducer.stepped import Case, Tensor

from gradsharding_reducer.methods.work import work_of
from gradsharding_reducer.task import METHODS, ContractError, Method, Patch, ReduceTask, Run

MOMENTUM = Method("FedAvgM", METHODS["FedAvgM"].completed({}))


@pytest.fixture(scope="module")
def task():
    with ObjectServer() as server:
        case = Case.random([Tensor("F32", 600, "int8"), Tensor("F32", 10), Tensor("I32", 2)])
        return case.task(server, part_bytes=2048)


def with_server(task, **changes):
    return replace(task, server=replace(task.server, **changes))


def with_span(task, number, **changes):
    spans = list(task.server.patch.spans)
    spans[number] = spans[number]._replace(**changes)
    return with_server(task, patch=Patch(tuple(spans), task.server.patch.output))


def with_patch_parts(task, parts):
    patch = task.server.patch
    return with_server(task, patch=replace(patch, output=replace(patch.output, parts=parts)))


def moved(parts, border):
    return replace(parts[0], end=border), replace(parts[1], start=border)


def splitting_a_block(task):
    (residual,) = task.server.outputs
    outputs = (replace(residual, parts=moved(residual.parts, 2044)),)
    return with_server(replace(task, parts=moved(task.parts, 2044)), outputs=outputs)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda t: with_server(t, content="Weights"), "does not accept a base"),
        (lambda t: with_server(replace(t, method=MOMENTUM), content="Weights"), "patch requires Deltas"),
        (lambda t: with_server(t, outputs=()), "outputs.*requires 1"),
        (lambda t: with_span(t, 0, encoding="int2"), "'F32' as 'int2'"),
        (lambda t: with_span(t, 1, encoding="BF16"), "'F32' as 'BF16'"),
        (lambda t: with_span(t, 2, encoding="int8"), "'int8' to 'I32'"),
        (lambda t: with_span(t, 2, end=2447), "span at 2440.*number of I32"),
        (lambda t: with_span(t, 1, stored=0), "span at 2400.*follow"),
        (lambda t: with_span(t, 2, end=2444), "same bytes as the runs"),
        (lambda t: with_span(t, 2, dtype="U32", encoding="U32"), "run at 2440 is I32"),
        (lambda t: replace(t, treatments="fcc"), "combined runs.*run at 0"),
        (lambda t: replace(t, runs=(Run("F32", 0, 2440), t.runs[2])), "whole blocks.*run at 0"),
        (lambda t: replace(t, runs=(Run("F32", 0, 8), Run("F32", 8, 2400), *t.runs[1:])), "whole blocks"),
        (lambda t: with_patch_parts(t, t.server.patch.output.parts[:1]), "part numbers"),
        (lambda t: with_patch_parts(t, t.server.outputs[0].parts), "output 2"),
        (lambda t: with_patch_parts(t, moved(t.server.patch.output.parts, 260)), "part 1 is not aligned"),
        (splitting_a_block, "part 1 splits a block.*2044"),
    ],
)  # fmt: skip
def test_task_rejects_inconsistent_patch(task, change, problem):
    with pytest.raises(ContractError, match=problem):
        ReduceTask.from_json(change(task).to_json())


def test_added_base_has_a_field_that_older_reducers_reject(task):
    plain = with_server(task, patch=None, outputs=())
    assert json.loads(plain.to_json())["server"]["adds"] is True
    assert ReduceTask.from_json(plain.to_json()) == plain
    assert b"adds" not in replace(plain, method=MOMENTUM).to_json()
    with pytest.raises(ContractError, match="adds"):
        ReduceTask.from_json(plain.to_json().replace(b'"adds":true', b'"adds":false'))


@pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)
def test_work_is_the_method_unless_options_apply(method):
    assert work_of(method, deltas=True) is method
    stepped = work_of(method, has_base=True, deltas=True)
    assert (stepped is method) == (method.needs_base or method.name == "ModularSum")
    assert (stepped.needs_base, stepped.outputs) == (method.takes_base, method.outputs)


@pytest.mark.parametrize("factors", [None, [0.5]])
def test_patch_adds_residual_and_output(factors):
    work = work_of(METHODS["FedAdam"], factors=factors, has_base=True, deltas=True, patches=True)
    assert (work.vectors, work.outputs) == (("momentum", "variance", "residual"), 5)


def test_residual_of_a_gathered_block_fits_a_range():
    work = work_of(METHODS["FedMedian"], has_base=True, deltas=True, patches=True)
    assert 4 * work.most_elements(1 << 20) == 1 << 20
