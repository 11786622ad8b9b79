"""The settings for trainers: fixed for a round when it opens, and always in its pointer."""

import json

import pytest
from support.access_world import AGGREGATING, COLLECTING, POINTER, World, series
from support.memory_store import MemoryStore
from support.pointer_schema import check_pointer
from support.pointers import write_pointer
from support.series_kit import series as resource
from support.stepped_series import model_key

from gradsharding._coordinator.series.records import read_record
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding.api.pointer import MAX_BYTES, MAX_UNUSABLE, Pointer, SeriesState
from gradsharding.api.series import load_series, parse_series
from gradsharding.errors import ResourceError

FAST = {"lr": 0.1}
SLOW = {"lr": 1e-5}


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def published(world):
    body = world.bucket.get(POINTER)
    check_pointer(json.loads(body))
    return Pointer.from_json(body, POINTER)


def recorded(world, number):
    return read_record(world.bucket, model_key(number)).trainer_settings


def nested(levels):
    return json.loads('{"a":' * levels + "1" + "}" * levels)


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(("old", "new"), [(FAST, SLOW), (FAST, None), (None, SLOW)])
def test_change_applies_from_the_next_round(world, old, new, is_restarted):
    session = world.session(series(trainerSettings=old))
    world.open(session)
    if is_restarted:
        world.bucket.delete([POINTER])  # as if the runner had been killed before it wrote that
        session = world.session(series(trainerSettings=new))
    else:
        session.update(series(trainerSettings=new))

    world.open(session)
    assert published(world).trainer_settings == old
    world.commit(session)
    assert (published(world).state, published(world).trainer_settings) == (AGGREGATING, old)
    world.open(session)
    assert (published(world).round, published(world).trainer_settings) == (2, new)
    assert [recorded(world, 1), recorded(world, 2)] == [old, new]


def test_final_model_comes_with_the_settings_of_its_round(world):
    session = world.session(series(trainerSettings=FAST, rounds=1))
    world.open(session)
    world.commit(session)
    world.open(world.session(series(trainerSettings=SLOW, rounds=1)))
    assert published(world).state is SeriesState.FINISHED
    assert published(world).trainer_settings == FAST


@pytest.mark.parametrize("settings", [None, {}])
def test_series_without_settings_stores_no_new_field(world, settings):
    world.open(world.session(series(trainerSettings=settings)))
    for key in (POINTER, model_key(1) + SERIES_SUFFIX):
        assert b"trainer_settings" not in world.bucket.get(key)


def test_exponent_in_yaml_reaches_the_pointer_as_a_number(world):
    text = json.dumps(resource(trainerSettings="HERE"))
    text = text.replace('"HERE"', "{lr: 1e-4, steps: 1e3, label: '1e-4'}")
    settings = load_series(text, "series.yaml").trainer_settings
    world.open(world.session(series(trainerSettings=settings)))
    assert b'{"label":"1e-4","lr":0.0001,"steps":1000}' in world.bucket.get(POINTER)


@pytest.mark.parametrize(
    "settings",
    [[1], "lr", {"lr": float("nan")}, {"lr": float("inf")}, {"a": "x" * 8192}, nested(33)],
    ids=["list", "text", "nan", "infinity", "large", "deep"],
)
def test_runner_and_site_reject_the_same_settings(world, settings):
    with pytest.raises(ResourceError, match=r"^spec\.trainerSettings "):
        series(trainerSettings=settings)
    world.open(world.session(series()))
    document = json.loads(world.bucket.get(POINTER)) | {"trainer_settings": settings}
    with pytest.raises(ResourceError, match="trainer_settings"):
        Pointer.from_json(json.dumps(document).encode(), "here")


def test_name_that_yaml_reads_as_a_boolean_is_rejected():
    text = json.dumps(resource(trainerSettings="HERE")).replace('"HERE"', "{warmup: {on: 3}}")
    with pytest.raises(ResourceError, match=r"spec\.trainerSettings .* true"):
        load_series(text, "series.yaml")


def with_patterns(count, **changes):
    document = resource(**changes)
    tensors = {"exclude": [f"{index:03}" + "\u00e9" * 197 for index in range(count)]}
    document["spec"]["template"]["updates"]["tensors"] = tensors
    return parse_series(document)


def test_patterns_and_settings_must_fit_together():
    assert with_patterns(40).trainer_settings is None
    with pytest.raises(ResourceError, match=r"updates\.tensors .*spec\.trainerSettings: 8008"):
        with_patterns(40, trainerSettings={"a": "x" * 8000})


def test_unusable_updates_give_way_to_patterns_and_settings(world):
    spec = with_patterns(34, trainerSettings={"a": "x" * 8000})
    bucket = world.bucket
    bucket.put(spec.initial_model, b"model")
    session = world.session(spec)
    world.open(session)
    key = spec.pointer.key
    etags = [f"{index:032}-1000" for index in range(MAX_UNUSABLE)]
    known = json.loads(bucket.get(key)) | {"validation": None, "unusable": etags}
    bucket.put(key, json.dumps(known).encode())

    stored = write_pointer(bucket, spec, COLLECTING, 1, None, 9.0, spec.round(1, None))

    assert len(bucket.get(key)) <= MAX_BYTES
    assert len(stored.validation.exclude) == 34
    assert stored.trainer_settings == spec.trainer_settings
    assert 0 < len(stored.unusable) < MAX_UNUSABLE
