"""Which edits of ``aggregation`` take back a protection that the open round has."""

import pytest
from support.access_world import POINTER, World, series
from support.memory_store import MemoryStore
from support.stepped_series import model_key

from gradsharding._coordinator.series.outdated_spec import lost_protections
from gradsharding._coordinator.series.session import SeriesBlocked
from gradsharding.errors.reason import Reason

CAPPED = {"maxWeightShare": 0.9}
CLIPPED = {"weighting": "Uniform", "clipping": {"maxNorm": 1}}


def noisy(multiplier):
    return CLIPPED | {"noise": {"multiplier": multiplier, "secretName": "noise"}}


def with_aggregation(aggregation, **changes):
    template = series().template | {"aggregation": aggregation}
    return series(template=template, initialModel={"key": model_key(0)}, **changes)


@pytest.mark.parametrize(
    ("before", "after", "lost"),
    [
        (noisy(6), {}, ["clipping"]),
        (CAPPED, {}, ["maxWeightShare"]),
        (noisy(6), noisy(6), []),
        (noisy(6), noisy(7), []),
        (CAPPED, noisy(6), []),
    ],
    ids=["older copy", "no cap", "same", "more noise", "equal weights"],
)
def test_warning_names_what_the_edit_takes_back(before, after, lost):
    with MemoryStore() as store:
        world = World(store)
        session = world.session(with_aggregation(before))
        world.open(session)
        warnings = lost_protections(with_aggregation(after), world.bucket, session.progress)
    message = "".join(warning.message for warning in warnings)
    assert [name for name in ("noise", "clipping", *CAPPED) if f'"{name}":' in message] == lost


@pytest.mark.parametrize("corrected", [CLIPPED, noisy(0.6)], ids=["no noise", "less noise"])
def test_noise_can_be_corrected_until_the_first_update_arrives(corrected):
    with MemoryStore() as store:
        world = World(store)
        world.open(world.session(with_aggregation(noisy(60))))
        world.open(world.session(with_aggregation(noisy(6))))
        world.bucket.put("1/updates/north.safetensors", b"update")
        with pytest.raises(SeriesBlocked, match=r"at least 6\.0") as caught:
            world.open(world.session(with_aggregation(corrected)))
        assert caught.value.reason is Reason.INVALID_SPEC


def test_noise_cannot_be_lowered_by_discarding_the_round_that_had_it():
    with MemoryStore() as store:
        world = World(store)
        first = world.session(with_aggregation({}))
        world.open(first)
        world.commit(first)
        world.open(world.session(with_aggregation(noisy(6))))
        world.bucket.put("2/updates/north.safetensors", b"update")
        with pytest.raises(SeriesBlocked, match=r"round 2 .* at least 6\.0") as caught:
            world.open(world.session(with_aggregation(noisy(0.6), discardedRounds=[2])))
        assert caught.value.reason is Reason.INVALID_SPEC


def continued(aggregation, first, model):
    return series(
        template=series().template | {"aggregation": aggregation},
        firstRound=first,
        initialModel={"key": model_key(model)},
    )


@pytest.mark.parametrize("first", [2, 3, 10])
@pytest.mark.parametrize("has_opened", [False, True], ids=["at once", "as a correction"])
def test_continuation_keeps_the_noise(first, has_opened):
    with MemoryStore() as store:
        world = World(store)
        session = world.session(with_aggregation({}))
        world.open(session)
        world.commit(session)
        world.open(world.session(with_aggregation(noisy(6))))
        world.bucket.put("2/updates/north.safetensors", b"update")
        if has_opened:
            world.open(world.session(continued(noisy(6), first, 1)))
            if first == 10:
                world.bucket.put("10/updates/north.safetensors", b"update")
        with pytest.raises(SeriesBlocked, match=r"at least 6\.0"):
            world.open(world.session(continued({}, first, 1)))
        world.open(world.session(continued(noisy(6), first, 1)))


def test_continuation_drops_noise_that_no_site_has_met():
    with MemoryStore() as store:
        world = World(store)
        world.open(world.session(with_aggregation(noisy(6))))
        world.open(world.session(continued({}, 2, 0)))
        world.bucket.put("2/updates/north.safetensors", b"update")
        restarted = world.session(continued({}, 2, 0))
        world.open(restarted)
        assert restarted.pointer.stored.round == 2


COPY = "copy/model.safetensors"


def renamed(aggregation, first, model, prefix=""):
    template = series().template | {"aggregation": aggregation}
    template["output"] |= {"key": prefix + "{round}/renamed.safetensors"}
    template["updates"] |= {"prefix": prefix + "{round}/updates/"}
    pointer = {"bucket": "federation", "key": prefix + POINTER}
    return series(template=template, firstRound=first, initialModel={"key": model}, pointer=pointer)


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def run_first_round(world, aggregation):
    """Commit round 1, and open round 2."""
    session = world.session(with_aggregation(aggregation))
    world.open(session)
    world.commit(session)
    world.open(session)
    world.bucket.put(COPY, world.bucket.get(model_key(1)))


def first_round_of(world, spec):
    session = world.session(spec)
    session.read_pointer()
    return world.step(session).command.spec


@pytest.mark.parametrize("first", [2, 3])
@pytest.mark.parametrize("model", [model_key(1), COPY])
@pytest.mark.parametrize("starts_noisy", [True, False], ids=["last model", "open round"])
def test_continuation_with_a_renamed_output_keeps_the_noise(world, starts_noisy, model, first):
    run_first_round(world, noisy(6) if starts_noisy else {})
    if not starts_noisy:
        world.open(world.session(with_aggregation(noisy(6))))
        world.bucket.put("2/updates/north.safetensors", b"update")
    for _ in range(2):  # the first step may close the pointer
        with pytest.raises(SeriesBlocked, match=r"at least 6\.0"):
            first_round_of(world, renamed(CLIPPED, first, model))
    assert first_round_of(world, renamed(noisy(6), first, model)).aggregation.noise.multiplier == 6


@pytest.mark.parametrize("model", [model_key(1), COPY])
@pytest.mark.parametrize("earlier", [None, noisy(60)], ids=["at once", "as a correction"])
def test_series_under_another_prefix_may_have_no_noise(world, earlier, model):
    run_first_round(world, noisy(6))
    if earlier is not None:
        first_round_of(world, renamed(earlier, 1, model, "next/"))
    assert first_round_of(world, renamed({}, 1, model, "next/")).aggregation.noise is None


def test_series_under_another_prefix_may_raise_its_first_round(world):
    run_first_round(world, noisy(6))
    for first in (1, 2):
        assert (
            first_round_of(world, renamed({}, first, model_key(1), "next/")).aggregation.noise
            is None
        )


@pytest.mark.parametrize("first", [1, 2])
def test_renamed_output_drops_noise_that_no_site_has_met(world, first):
    world.open(world.session(with_aggregation(noisy(6))))
    assert first_round_of(world, renamed({}, first, model_key(0))).aggregation.noise is None


def test_renamed_output_keeps_the_noise_of_the_first_updates(world):
    world.open(world.session(with_aggregation(noisy(6))))
    world.bucket.put("1/updates/north.safetensors", b"update")
    with pytest.raises(SeriesBlocked, match=r"at least 6\.0"):
        first_round_of(world, renamed({}, 1, model_key(0)))
