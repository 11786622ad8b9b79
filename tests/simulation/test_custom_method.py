"""Series of a user's function, which needs the round's number and keeps state."""

import pytest
from simulation.features import members
from support.custom_rounds import write_method

from gradsharding._tools.custom_methods.method_file import declare
from gradsharding.api.pointer import SeriesState
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.declaration import FILE_VARIABLE

DECAYING = """
    def {name}(deltas, shares, state, round):
        assert round != {fails_in}
        state[0] = state[0] / 2 + shares @ deltas
        return state[0] / round
"""


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    """Give the reducers the function that the oracle knows, and return the aggregation section."""

    def deploy(fails_in=None, name="method"):
        path = write_method(tmp_path, DECAYING.format(fails_in=fails_in, name=name))
        monkeypatch.setenv(FILE_VARIABLE, str(path))
        custom = declare(path, {}).function.to_document()
        del custom["round"]
        return {"method": "Custom", "custom": custom}

    return deploy


@pytest.mark.parametrize(
    "features",
    [
        {"compression": "Int8", "retention": {"rounds": 2}},
        {"members": members("abc"), "sampling": {"count": 2}},
    ],
)
def test_state_and_number_survive_a_restart(start, deploy, features):
    world = start(aggregation=deploy(), **features)
    world.reach(2, SeriesState.AGGREGATING)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2, 3]


def test_going_back_continues_with_the_earlier_state(start, deploy):
    world = start(rounds=4, aggregation=deploy())
    world.reach(3)
    world.discard(2)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 4]


def test_missing_file_holds_the_round_and_its_updates(start, deploy, tmp_path):
    world = start(aggregation=deploy(), onRoundFailure="Skip")
    world.reach(2)
    (tmp_path / "method.py").unlink()
    world.scheduler.run(90)
    assert (world.status.number, world.status.reason) == (2, Reason.CUSTOM_METHOD_UNAVAILABLE)

    deploy()

    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2, 3]
    assert world.sites["a"].downloads == [0, 1, 2, 3]


def test_round_of_a_failed_function_can_be_discarded(start, deploy):
    world = start(aggregation=deploy(fails_in=2), onRoundFailure="Skip")
    assert world.settle() is Reason.ROUND_FAILED
    world.discard(2)
    world.start_sites()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]


@pytest.mark.parametrize("policy", ["Stop", "Skip"])
def test_fixed_function_aggregates_the_kept_updates(start, deploy, policy):
    world = start(rounds=2, aggregation=deploy(fails_in=2), onRoundFailure=policy)
    assert world.settle() is Reason.ROUND_FAILED
    world.stop_sites()

    world.edit(template=world.spec["template"] | {"aggregation": deploy()})
    world.run_until(lambda: world.status is not None)
    world.retry_failed_round()

    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2]


@pytest.mark.parametrize("features", [{}, {"compression": "Int8"}])
@pytest.mark.parametrize(
    ("edit", "warnings", "keeps_state"),
    [
        ({}, [], True),
        ({"fails_in": 99}, ["StateInherited"], True),
        ({"name": "other"}, ["StateReset"], False),
    ],
)
def test_state_stays_with_its_function(start, deploy, features, edit, warnings, keeps_state):
    world = start(rounds=1, aggregation=deploy(), **features)
    assert world.settle() is Reason.FINISHED

    world.edit(rounds=3, template=world.spec["template"] | {"aggregation": deploy(**edit)})
    world.reach(2)
    world.run_until(lambda: world.status is not None and world.status.number == 2)
    assert [warning.code for warning in world.status.standing.warnings] == warnings
    world.start_runner()
    world.start_sites()

    assert world.settle() is Reason.FINISHED
    assert bool(world.ledger.manifests[2]["state_before"]) is keeps_state
    assert world.ledger.manifests[3]["state_before"]
    assert world.status.standing.warnings == ()
