"""A continuation of a secure series cannot take it back to an earlier model."""

import json
from types import SimpleNamespace

import pytest
import safetensors.numpy
from simulation.features import POINTER, parse, secure, unattended_spec
from simulation.ledger import model_key
from simulation.world import RUNNERS, simulated
from support.memory_store import MemoryStore

from gradsharding._coordinator.series.session import SeriesBlocked, SeriesSession
from gradsharding._coordinator.series.stepping.step import SeriesStepper
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding.api.pointer import SeriesState
from gradsharding.errors.reason import Reason

COPY = "copy/model.safetensors"
SPEC = unattended_spec(rounds=2, **secure("abc"))
OUTPUT = SPEC["template"]["output"] | {"key": "{round}/renamed.safetensors"}
RENAMED = {"template": SPEC["template"] | {"output": OUTPUT}}
ANOTHER_ID = {"secureAggregation": SPEC["secureAggregation"] | {"id": "another"}}

any_output = pytest.mark.parametrize("output", [{}, RENAMED], ids=["same output", "renamed"])


def run_to_the_end(spec):
    with simulated(next(iter(RUNNERS)), spec, has_real_loops=True) as world:
        world.reach(2)
        earlier_pointer = world.store.content("federation").objects[POINTER]
        assert world.settle() is Reason.FINISHED
        objects = dict(world.store.content("federation").objects)
        return SimpleNamespace(objects=objects, earlier_pointer=earlier_pointer)


@pytest.fixture(scope="module")
def finished():
    """What a series has stored after two secure rounds, and its pointer during the second."""
    return run_to_the_end(SPEC)


@pytest.fixture
def objects(finished):
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        stored = store.content("federation").objects
        stored.update(finished.objects)
        yield bucket, stored


@pytest.fixture
def bucket(objects):
    return objects[0]


@pytest.fixture
def leave_pointer_stale(finished, objects):
    """Act as a runner that died between the last manifest and the next pointer."""
    return lambda: objects[1].update({POINTER: finished.earlier_pointer})


@pytest.fixture
def continue_from(bucket):
    def start(key, first=3, **changes):
        series = parse(SPEC | {"firstRound": first, "initialModel": {"key": key}} | changes)
        session = SeriesSession(series, *[bucket] * 3)
        session.read_pointer()
        SeriesStepper(session, in_process=True).step(series, {}, (-1, 1))
        pointer = session.pointer.stored
        return pointer.model.key if pointer.state is SeriesState.COLLECTING else None

    return start


def resave(bucket, number, factor=1):
    """Store a round's model without its metadata, as ``load_file`` and ``save_file`` do."""
    tensors = safetensors.numpy.load(bucket.get(model_key(number)))
    scaled = {name: factor * values for name, values in tensors.items()}
    bucket.put(COPY, safetensors.numpy.save(scaled))
    return COPY


def copy(bucket, number):
    bucket.put(COPY, bucket.get(model_key(number)))
    return COPY


def original(_bucket, number):
    return model_key(number)


@any_output
@pytest.mark.parametrize("first", [3, 9])
@pytest.mark.parametrize("choose", [original, copy, resave])
@pytest.mark.parametrize("number", [0, 1])
def test_earlier_model_is_refused(bucket, continue_from, number, choose, first, output):
    with pytest.raises(SeriesBlocked, match="secure round 2") as caught:
        continue_from(choose(bucket, number), first, **output)
    assert caught.value.reason is Reason.INVALID_SPEC
    assert continue_from(model_key(2), first, **output) == model_key(2)


def test_renamed_output_cannot_begin_again_with_round_1(continue_from):
    updates = SPEC["template"]["updates"] | {"prefix": "{round}/again/"}
    with pytest.raises(SeriesBlocked, match="secure round 2"):
        continue_from(model_key(0), 1, template=RENAMED["template"] | {"updates": updates})


@pytest.mark.parametrize("choose", [original, copy, resave])
def test_earlier_model_is_refused_although_the_newest_round_was_deleted(
    bucket, continue_from, choose
):
    bucket.delete([info.key for info in bucket.list("2/")])
    with pytest.raises(SeriesBlocked, match="secure round 2"):
        continue_from(choose(bucket, 1))


def test_earlier_model_is_refused_although_the_pointer_was_deleted(bucket, continue_from):
    bucket.delete([POINTER])
    with pytest.raises(SeriesBlocked, match="secure round 2"):
        continue_from(model_key(1))


@any_output
@pytest.mark.parametrize("choose", [original, resave])
def test_model_of_a_stale_pointer_is_refused_at_every_step(
    bucket, continue_from, leave_pointer_stale, choose, output
):
    leave_pointer_stale()
    for _ in range(2):  # the first step closes the pointer
        with pytest.raises(SeriesBlocked, match="secure round 2"):
            continue_from(choose(bucket, 1), **output)


def test_continuation_that_has_started_cannot_change_to_an_earlier_model(bucket, continue_from):
    continue_from(model_key(2))
    with pytest.raises(SeriesBlocked, match="secure round 2"):
        continue_from(resave(bucket, 1))


@pytest.mark.parametrize("choose", [original, copy, resave])
def test_open_round_cannot_change_to_the_initial_model(
    bucket, continue_from, leave_pointer_stale, choose
):
    leave_pointer_stale()
    bucket.delete([info.key for info in bucket.list("2/") if not info.key.endswith(SERIES_SUFFIX)])
    with pytest.raises(SeriesBlocked, match="secure round 1"):
        continue_from(choose(bucket, 0), 2)
    assert continue_from(model_key(1), 2) == model_key(1)


def test_abandoned_continuation_cannot_resume_after_other_rounds(objects, continue_from):
    bucket, stored = objects
    initial = copy(bucket, 0)
    later = {key: stored.pop(key) for key in list(stored) if key != initial}
    continue_from(initial, 9)
    stored.update(later)
    with pytest.raises(SeriesBlocked, match="secure round 2"):
        continue_from(initial, 9)


def test_edited_model_needs_another_id(bucket, continue_from):
    edited = resave(bucket, 2, factor=-1)
    with pytest.raises(SeriesBlocked, match=r"secureAggregation\.id"):
        continue_from(edited)
    assert continue_from(edited, **ANOTHER_ID) == edited


@any_output
@pytest.mark.parametrize("is_stale", [False, True])
@pytest.mark.parametrize("choose", [original, copy])
def test_newest_model_is_accepted(
    bucket, continue_from, leave_pointer_stale, choose, is_stale, output
):
    if is_stale:
        leave_pointer_stale()
    key = choose(bucket, 2)
    for _ in range(2):  # as after a restart
        assert continue_from(key, **output) == key


def test_copy_with_the_tag_of_the_newest_model_is_accepted(bucket, continue_from):
    body = bucket.get(model_key(2))
    length = int.from_bytes(body[:8], "little")
    metadata = json.loads(body[8 : 8 + length])["__metadata__"] | {"note": "another ETag"}
    bucket.put(COPY, safetensors.numpy.save(safetensors.numpy.load(body), metadata))
    assert continue_from(COPY) == COPY


def test_newest_model_is_accepted_without_its_manifest(bucket, continue_from):
    bucket.delete([info.key for info in bucket.list("2/") if info.key != model_key(2)])
    assert continue_from(model_key(2)) == model_key(2)


def test_continuation_that_has_started_from_an_edited_model_goes_on(objects, continue_from):
    bucket, stored = objects
    edited = resave(bucket, 2, factor=-1)
    earlier = {key: stored.pop(key) for key in list(stored) if key != edited}
    continue_from(edited)  # unchecked, as in 0.13.0
    stored.update(earlier | stored)
    assert continue_from(edited) == edited


@pytest.mark.parametrize(("first", "number"), [(1, 0), (2, 1)])
def test_round_that_lost_its_model_repeats_itself(bucket, continue_from, first, number):
    bucket.delete([model_key(2), f"{model_key(2)}.manifest.json"])
    assert continue_from(model_key(number), first) == model_key(1)


@pytest.mark.parametrize("choose", [original, resave])
def test_another_id_may_start_from_any_model(bucket, continue_from, choose):
    key = choose(bucket, 1)
    assert continue_from(key, **ANOTHER_ID) == key


def test_any_model_of_a_plain_pilot_is_accepted(objects, continue_from):
    bucket, stored = objects
    stored.clear()
    stored.update(run_to_the_end(unattended_spec(rounds=2)).objects)
    continue_from(model_key(2), suspend=True)
    assert continue_from(resave(bucket, 1)) == COPY
