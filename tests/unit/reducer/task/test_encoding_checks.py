"""A task's span tables must agree with its runs and extents."""

from dataclasses import replace

import numpy as np
import pytest
from support.reducer.encoded import make_task, random_updates

from gradsharding_reducer.task import ContractError, Method, ReduceTask, Run

MODEL = [("F32", 300), ("I64", 2), ("F32", 256)]
TASK, _ = make_task(MODEL, random_updates(np.random.default_rng(0), MODEL, [["int8"], ["F32"]]))
SPANS = TASK.encodings[0]


def with_span(number, **fields):
    spans = list(SPANS)
    spans[number] = spans[number]._replace(**fields)
    return replace(TASK, encodings=(tuple(spans),))


def with_source(**fields):
    return replace(TASK, sources=(replace(TASK.sources[0], **fields), TASK.sources[1]))


def test_encoded_task_survives_json():
    assert ReduceTask.from_json(TASK.to_json()) == TASK


def test_one_extent_covers_runs_with_gaps():
    moved = SPANS[2]._replace(start=2000, end=3024)
    extent = TASK.sources[0].extents[0]._replace(length=moved.stored_end)
    task = replace(
        TASK,
        sources=(replace(TASK.sources[0], extents=(extent,)),),
        runs=(*TASK.runs[:2], Run("F32", 2000, 3024)),
        parts=(replace(TASK.parts[0], end=3024, url=""),),
        encodings=((*SPANS[:2], moved),),
        measure="Norms",
    )
    assert ReduceTask.from_json(task.to_json()) == task


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (with_source(encoding=1), r"sources\[0\].encoding"),
        (with_source(extents=TASK.sources[0].extents[:2]), "do not cover bytes 0 to 796"),
        (with_span(0, encoding="int2"), "cannot decode 'int2'"),
        (with_span(1, encoding="F64"), "cannot decode 'F64' to 'I64'"),
        (with_span(1, dtype="U64", encoding="U64"), "span at 1200 does not match"),
        (with_span(2, end=2239), "span at 1216 is not a positive whole number"),
        (with_span(2, stored=540), "span at 1216 does not follow"),
        (with_span(0, end=1204), "span at 1200 does not follow"),
        (with_span(0, end=1196), "do not cover byte 1196"),
        (replace(TASK, encodings=(SPANS[:2],)), "do not cover byte 1216"),
        (replace(TASK, encodings=((),)), "do not cover byte 0"),
        (replace(TASK, treatments="cci"), "identical run at 1216"),
        (
            replace(TASK, method=Method("ModularSum"), runs=(Run("U32", 0, 2240),)),
            "ModularSum does not support encoded",
        ),
    ],
)
def test_inconsistent_table_is_rejected(task, message):
    with pytest.raises(ContractError, match=message):
        ReduceTask.from_json(task.to_json())
