"""No series publishes updates with less noise than they were sent for, and each remedy works."""

from dataclasses import replace

import pytest
import safetensors.numpy
from support.access_world import FINISHED, POINTER, World, series
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import Clock, keys_under, make_round, run
from support.stepped_series import initial_tensors, model_key, update_key

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.series.prefix_owner import OWNER_SUFFIX
from gradsharding._coordinator.series.session import SeriesBlocked, SeriesSession
from gradsharding.errors import StoreRefused
from gradsharding.errors.reason import Reason

RENAMED = "{round}/renamed.safetensors"
OWN_POINTER = "own.json"
SHARED = r"federation/{0}/updates/ also feed 'federation/{0}/"


def file(noise=None, first=1, *, rounds=5, output=None, pointer=POINTER, prefix="", **changes):
    """Return a series that starts from the model of the round before ``first``."""
    template = series().template
    template["aggregation"] = {"weighting": "Uniform", "clipping": {"maxNorm": 1}}
    if noise is not None:
        template["aggregation"]["noise"] = {"multiplier": noise, "secretName": "noise"}
    template["output"]["key"] = prefix + (output or model_key("{round}"))
    template["updates"]["prefix"] = prefix + "{round}/updates/"
    fields = {
        "template": template,
        "firstRound": first,
        "rounds": rounds,
        "initialModel": {"key": model_key(first - 1)},
        "pointer": {"bucket": "federation", "key": prefix + pointer},
    }
    return series(**fields | changes)


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def opened(world, spec, commits=0):
    """Start a runner, let some rounds succeed, and announce what follows them."""
    session = world.session(spec)
    world.open(session)
    for _ in range(commits):
        world.commit(session)
        world.open(session)
    return session


def deliver(world, number):
    body = safetensors.numpy.save(initial_tensors(number), {"num_examples": "1"})
    world.bucket.put(update_key(number, "north"), body)


def assert_refused(world, spec, match, reason=Reason.INVALID_SPEC):
    """A refusal changes no pointer, and a restart does not get past it."""
    before = world.bucket.get(spec.pointer.key)
    for _ in range(2):
        with pytest.raises(SeriesBlocked, match=match) as caught:
            opened(world, spec)
        assert caught.value.reason is reason
    assert world.bucket.get(spec.pointer.key) == before


def noise_of(world, key):
    return committed_manifest(world.bucket, key).noise_multiplier


def copy_of_pilot(pointer):
    return file(6, 2, output=RENAMED, pointer=pointer)


@pytest.mark.parametrize("pointer", [POINTER, OWN_POINTER])
def test_finished_pilot_gets_no_round_on_its_noisy_copys_updates(world, pointer):
    opened(world, file(rounds=1), commits=1)
    copy = opened(world, copy_of_pilot(pointer))
    deliver(world, 2)

    assert_refused(world, file(rounds=2), "at least 6" if pointer == POINTER else SHARED.format(2))

    world.commit(copy)
    assert noise_of(world, RENAMED.format(round=2)) == 6


def test_refused_pilot_ends_as_before_or_continues_under_another_prefix(world):
    opened(world, file(rounds=1), commits=1)
    opened(world, copy_of_pilot(OWN_POINTER))
    assert_refused(world, file(rounds=2), "another spec.template.updates.prefix")

    assert opened(world, file(rounds=1)).pointer.stored.state is FINISHED
    continued = opened(world, file(first=2, prefix="next/")).pointer.stored
    assert (continued.prefix, continued.model.key) == ("next/2/updates/", model_key(1))


@pytest.mark.parametrize("commits", [0, 1])
def test_pilot_is_not_resumed_after_its_noisy_copy_has_taken_over(world, commits):
    opened(world, file(), commits=1)
    opened(world, copy_of_pilot(POINTER), commits)
    deliver(world, 2)
    assert_refused(world, file(), SHARED.format(2) if commits else "at least 6")


def test_copy_with_its_own_pointer_does_not_take_over_the_pilots_open_round(world):
    opened(world, file(), commits=1)
    assert_refused(world, copy_of_pilot(OWN_POINTER), SHARED.format(2))
    assert opened(world, file(), commits=1).pointer.stored.round == 3


def test_copy_that_starts_earlier_stops_before_the_noisy_series_first_round(world):
    opened(world, file(6, 2, initialModel={"key": model_key(0)}))
    deliver(world, 2)
    copy = file(output=RENAMED, pointer=OWN_POINTER)
    world.commit(opened(world, copy))
    assert_refused(world, copy, SHARED.format(2))


@pytest.mark.parametrize("noise", [None, 0.6])
def test_continuation_with_a_renamed_output_and_a_new_pointer_keeps_the_noise(world, noise):
    opened(world, file(6, rounds=1), commits=1)
    deliver(world, 2)  # a site that is ahead of the pointer
    renamed = {"first": 2, "output": RENAMED, "pointer": OWN_POINTER}

    assert_refused(world, file(noise, **renamed), "at least 6")

    opened(world, file(6, **renamed), commits=1)
    assert noise_of(world, RENAMED.format(round=2)) == 6
    assert opened(world, file(noise, prefix="next/", **renamed)).pointer.stored.round == 2


@pytest.mark.parametrize(("first", "match"), [(1, SHARED.format(1)), (2, "at least 6")])
def test_renamed_series_keeps_the_noise_after_its_pointer_is_deleted(world, first, match):
    opened(world, file(6, rounds=1), commits=1)
    renamed = replace(file(first=first, output=RENAMED), name="renamed")
    assert_refused(world, renamed, "delete the object", Reason.POINTER_TAKEN)
    world.bucket.delete([POINTER])
    assert_refused(world, renamed, match)


def test_published_round_is_not_taken_over_before_the_pointer_has_moved(world):
    """Two noisy means of the same updates average to one with less noise."""
    world.commit(opened(world, file(6)))
    assert_refused(world, file(6, output=RENAMED), SHARED.format(1))
    assert opened(world, file(6, 2, output=RENAMED), commits=1).pointer.stored.round == 3


def run_by_hand(world, spec, number):
    clock = Clock()
    by_hand = spec.round(number, number - 1 or None)
    round_ = make_round(world.bucket, "by-hand", clock, spec=by_hand, started=clock.now - 61)
    assert run(round_, InlinePlatform(world.bucket.origin), noise_secret=b"s" * 32).succeeded


@pytest.mark.parametrize("noise", [None, 0.6])
@pytest.mark.parametrize("is_edited", [False, True], ids=["same file", "edited file"])
@pytest.mark.parametrize("number", [1, 2])
def test_round_that_was_run_by_hand_with_less_noise_is_not_offered(world, number, is_edited, noise):
    promised = file(6, rounds=number)
    current = file(noise, rounds=number) if is_edited else promised
    running = opened(world, promised, commits=number - 1)
    deliver(world, number)
    running.update(current)
    running.observe()

    run_by_hand(world, file(noise), number)

    with pytest.raises(SeriesBlocked, match="less noise"):
        world.open(running)
    assert_refused(world, current, "less noise", Reason.OUTPUT_EXISTS)
    world.bucket.delete([model_key(number), f"{model_key(number)}.manifest.json"])
    assert opened(world, promised, commits=1).pointer.stored.model.key == model_key(number)
    assert noise_of(world, model_key(number)) == 6


@pytest.mark.parametrize("noise", [6, 7])
def test_round_that_was_run_by_hand_with_enough_noise_counts(world, noise):
    opened(world, file(6))
    deliver(world, 1)
    run_by_hand(world, file(noise), 1)
    assert opened(world, file(6)).pointer.stored.model.key == model_key(1)


def test_series_goes_on_once_a_deleted_series_records_are_gone(world):
    deleted = file(first=2, output=RENAMED, pointer=OWN_POINTER, initialModel={"key": model_key(0)})
    opened(world, deleted, commits=1)
    owners = [f"{number}/updates{OWNER_SUFFIX}" for number in (2, 3)]
    world.commit(opened(world, file()))

    assert_refused(world, file(), f"delete its updates, federation/{owners[0]}")

    world.bucket.delete(keys_under(world.bucket, "2/updates/") + owners)
    assert opened(world, file(), commits=2).pointer.stored.round == 4


def test_prefix_is_not_taken_from_an_output_whose_noise_cannot_be_read(world):
    opened(world, file(6))
    deliver(world, 1)
    moved = file()
    moved.template["output"]["bucket"] = "other"
    other = world.store.bucket("other")
    other.put(model_key(0), world.bucket.get(model_key(0)))
    with pytest.raises(SeriesBlocked, match=SHARED.format(1)):
        world.open(SeriesSession(moved, world.bucket, other, world.bucket, world.clock))


def deny_owner_records(world, operations):
    def deny(operation, key):
        if key.endswith(OWNER_SUFFIX) and operation.startswith(operations):
            raise StoreRefused("AccessDenied")

    world.store.before = deny


@pytest.mark.parametrize("denied", ["put", ""], ids=["writes", "all requests"])
def test_runner_that_cannot_record_an_owner_continues_its_series(world, denied):
    opened(world, file(), commits=1)
    deny_owner_records(world, denied)
    assert opened(world, copy_of_pilot(POINTER), commits=2).pointer.stored.round == 4


def test_pilots_outdated_owner_record_does_not_lift_the_noise(world):
    opened(world, file(), commits=1)
    deny_owner_records(world, "put")
    opened(world, copy_of_pilot(POINTER))
    deliver(world, 2)
    assert_refused(world, file(first=2, output=RENAMED), "at least 6")


def test_noisy_series_goes_back_and_raises_its_noise(world):
    opened(world, file(6), commits=2)
    session = opened(world, file(7, discardedRounds=[2]), commits=1)
    assert session.pointer.stored.model.key == model_key(4)
    assert noise_of(world, model_key(4)) == 7
