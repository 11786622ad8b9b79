"""What the pointer and the records say about late updates, evaluation and the best model."""

import json
from dataclasses import replace

import pytest
from support.counted_updates import ROUNDS, late_series, put_initial_model
from support.memory_store import MemoryStore
from support.pointers import write_pointer
from support.series_kit import POINTER, pointer

from gradsharding._coordinator.series.records import immutable_fields
from gradsharding.api.pointer import SeriesState
from gradsharding.errors import ResourceError

COLLECTING, AGGREGATING, FINISHED, FAILED = SeriesState


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        put_initial_model(bucket)
        yield bucket


def publish(bucket, series, number=1, before=None, best_round=None):
    write_pointer(bucket, series, COLLECTING, number, before, best_round=best_round)
    return pointer(bucket)


@pytest.mark.parametrize("compression", [None, "Int8"])
def test_late_updates_write_version_3(bucket, compression):
    found = publish(bucket, late_series(compression=compression, aggregation={"buffers": ["*.m"]}))
    assert json.loads(bucket.get(POINTER))["version"] == 3
    assert (found.max_staleness, found.compression, found.buffers) == (2, compression, ("*.m",))


@pytest.mark.parametrize(
    ("state", "number", "max_staleness", "accepted"),
    [
        (COLLECTING, 5, 2, [3, 4, 5]),
        (AGGREGATING, 5, 2, [4, 5]),
        (AGGREGATING, ROUNDS, 2, []),
        (FINISHED, 5, 2, []),
        (FAILED, 5, 2, []),
        (COLLECTING, 5, None, [5]),
        (AGGREGATING, 5, None, []),
    ],
)
def test_pointer_accepts_what_a_round_will_read(bucket, state, number, max_staleness, accepted):
    found = publish(bucket, late_series())
    found = replace(found, state=state, round=number, max_staleness=max_staleness)
    assert list(filter(found.accepts, range(ROUNDS + 2))) == accepted


def test_late_updates_are_immutable(bucket):
    publish(bucket, late_series(2))
    with pytest.raises(ResourceError, match=r"lateUpdates\.maxStaleness is 2\b"):
        publish(bucket, late_series(3))
    assert immutable_fields(late_series(exponent=1)) != immutable_fields(late_series())


def test_pointer_names_the_evaluations_of_its_model_and_keeps_the_best(bucket):
    series = late_series(evaluation={}, best={"metric": "loss", "mode": "Min"})
    assert series.evaluation.deadline_seconds == 600
    first = publish(bucket, series)
    assert (first.evaluation, first.best) == (f"{POINTER}.evaluations/0/", None)
    bucket.put(series.output_key(1), b"model")
    second = publish(bucket, series, 2, 1, best_round=0)
    assert (second.evaluation, second.best) == (f"{POINTER}.evaluations/1/", first.model)
    assert publish(bucket, series, 3, 1, best_round=0).best == first.model
