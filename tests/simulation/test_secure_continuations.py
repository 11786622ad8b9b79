"""A continuation of a secure series cannot take it back to an earlier model."""

import pytest
import safetensors.numpy
from simulation.features import secure, unattended_spec
from simulation.ledger import model_key
from simulation.world import RUNNERS, simulated
from support.memory_store import MemoryStore
from support.round_kit import manifest

from gradsharding._coordinator.series.session import SeriesBlocked, SeriesSession
from gradsharding.api.series import parse_series
from gradsharding.errors.reason import Reason

COPY = "copy/model.safetensors"
SPEC = unattended_spec(rounds=2, **secure("abc"))


@pytest.fixture(scope="module")
def finished():
    """The name and the objects of a series whose two secure rounds have succeeded."""
    with simulated(next(iter(RUNNERS)), SPEC, has_real_loops=True) as world:
        assert world.settle() is Reason.FINISHED
        return world.pointer.series, dict(world.store.content("federation").objects)


@pytest.fixture
def bucket(finished):
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        store.content("federation").objects.update(finished[1])
        yield bucket


@pytest.fixture
def continue_from(finished, bucket):
    def start(key, first=3, **changes):
        spec = SPEC | {"firstRound": first, "initialModel": {"key": key}} | changes
        head = {"kind": "AggregationSeries", "metadata": {"name": finished[0]}}
        session = SeriesSession(parse_series(manifest() | head | {"spec": spec}), *[bucket] * 3)
        session.read_pointer()
        session.observe()
        return session.start_round(resume=True).aggregation.base.key

    return start


@pytest.mark.parametrize("first", [3, 9])
@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize("number", [0, 1])
def test_earlier_model_is_refused(bucket, continue_from, number, is_copy, first):
    bucket.put(COPY, bucket.get(model_key(number)))
    with pytest.raises(SeriesBlocked, match="second sum"):
        continue_from(COPY if is_copy else model_key(number), first)
    assert continue_from(model_key(2), first) == model_key(2)


def test_earlier_model_is_refused_although_the_newest_round_was_deleted(bucket, continue_from):
    bucket.delete([info.key for info in bucket.list("2/")])
    with pytest.raises(SeriesBlocked, match="secure round 2"):
        continue_from(model_key(1))


def test_copy_of_the_newest_model_is_accepted(bucket, continue_from):
    bucket.put(COPY, bucket.get(model_key(2)))
    assert continue_from(COPY) == COPY


def test_unrelated_model_is_accepted(bucket, continue_from):
    body = bucket.get(model_key(1))
    tensors = {name: -values for name, values in safetensors.numpy.load(body).items()}
    bucket.put(COPY, safetensors.numpy.save(tensors))
    assert continue_from(COPY) == COPY


def test_another_id_may_start_from_any_model(continue_from):
    terms = SPEC["secureAggregation"] | {"id": "another"}
    assert continue_from(model_key(1), secureAggregation=terms) == model_key(1)
