"""Which edits of ``aggregation`` take back a protection that the open round has."""

import pytest
from support.access_world import World, series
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
