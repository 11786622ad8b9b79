"""The requests of an edit, a restart and a round do not grow with the age of a series."""

from dataclasses import replace

import pytest
from support.long_history import update_body
from support.memory_store import MemoryStore
from support.old_series import BEST, OldSeries, valley_loss
from support.stepped_series import update_key

from gradsharding._coordinator.series.ranking.evaluations import MAX_RUNNERS_UP
from gradsharding._coordinator.series.summary import summary_key


def requests_at(age, is_finished, features):
    """Return the requests of a restart and of an edit."""
    with MemoryStore() as store:
        old = OldSeries(store, age, rounds=age if is_finished else 999, **features)
        old.settle()
        old.restart()
        restart = old.requests_to_settle()
        old.spec = replace(old.spec, trainer_settings={"lr": 0.1})
        return restart, old.requests_to_settle()


@pytest.mark.parametrize(
    ("is_finished", "features"),
    [
        (False, {"evaluation": {}}),
        (True, {}),
        (False, {"retention": {"rounds": 2, "updates": 1}}),
        (True, {"retention": {"updates": 1}}),
    ],
)
def test_edit_and_restart_cost_the_same_at_any_age(is_finished, features):
    young = requests_at(60, is_finished, features)
    old = requests_at(180, is_finished, features)
    for early, late in zip(young, old, strict=True):
        assert len(late) == len(early)
        assert ("list", "") not in late  # it would take a request per 1,000 objects


def test_summary_takes_one_request_per_round():
    with MemoryStore() as store:
        old = OldSeries(store, 40)
        old.settle()
        session = old.stepper.session
        for number in (41, 42, 43):
            old.bucket.put(update_key(number, "north"), update_body(1.0))
            old.world.commit(session, has_update=False)
            old.world.open(session)
            session.maintain()
            session.maintain()
        key = summary_key(old.spec)
        assert [request for request in old.requests if request[1] == key] == [("put", key)] * 3


def test_growing_test_set_keeps_the_best_model_at_a_bounded_cost():
    def loss(number):
        return 0.5 if number == 1 else valley_loss(number)

    restarts = []
    for age in (70, 180):  # both have reached the limit on runners-up
        with MemoryStore() as store:
            old = OldSeries(store, age, loss, lambda number: 20 * (number + 1), evaluation={})
            old.settle()
            old.restart()
            restarts.append(len(old.requests_to_settle()))
            assert {1, BEST} <= old.models()
            assert len(old.models() - {0, 1, age - 1, age}) <= MAX_RUNNERS_UP
            (warning,) = old.stepper.session.standing.warnings
            assert old.spec.output_key(BEST) in warning.message
    assert restarts[0] == restarts[1]
