"""A series whose ``firstRound`` is raised while an earlier round is open."""

from dataclasses import replace

import pytest
from support.access_world import POINTER, World, series
from support.memory_store import MemoryStore

from gradsharding._coordinator.series.session import SeriesBlocked
from gradsharding._coordinator.series.stepping.step import SeriesStepper
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.errors import ResourceError


@pytest.fixture
def world():
    with MemoryStore() as store:
        world = World(store)
        world.open(world.session(series()))
        yield world


def start(world, spec):
    """Take the steps in which ``run`` opens the first round."""
    stepper = SeriesStepper(world.session(spec), in_process=True)
    for _ in range(2):  # the first one only reads the pointer
        stepper.step(spec, {}, (-1, 1))


def stored(world):
    return Pointer.from_json(world.bucket.get(POINTER), POINTER)


def test_typo_in_the_model_leaves_a_valid_pointer(world):
    with pytest.raises(SeriesBlocked, match="typo"):
        start(world, series(firstRound=2, initialModel={"key": "typo.safetensors"}))
    pointer = stored(world)
    assert (pointer.state, pointer.round, pointer.prefix) == ("Aggregating", 1, "1/updates/")


@pytest.mark.parametrize("first", [1, 2, 3])
def test_series_recovers_from_a_stored_pointer_with_a_later_prefix(world, first):
    before = stored(world)
    mixed = replace(before, state=SeriesState.AGGREGATING, prefix="2/updates/")
    world.bucket.put(POINTER, mixed.to_json())
    start(world, series(firstRound=first))
    pointer = stored(world)
    assert pointer.collects(first)
    assert (pointer.prefix, pointer.instance) == (f"{first}/updates/", before.instance)


def test_pointer_with_a_foreign_prefix_is_still_refused(world):
    foreign = replace(stored(world), state=SeriesState.AGGREGATING, prefix="other/2/updates/")
    world.bucket.put(POINTER, foreign.to_json())
    with pytest.raises((ResourceError, SeriesBlocked), match="other/2/updates/"):
        world.open(world.session(series(firstRound=2)))
