"""Who stands out from a round's median, and since when."""

import pytest
from support.outliers import find_outliers

from gradsharding.sdk import LateUpdate, Outlier, RoundSummary
from gradsharding.sdk.inspection.evaluations import site_metric

HEALTHY = {"a": 1.0, "b": 1.02, "c": 0.98, "d": 1.01, "e": 1.0}


def summary(number, values, name="loss", mode="Min", **fields):
    sites = {name: site_metric(values, 1.0, mode)}
    return RoundSummary(number, "Succeeded", "key", sites=sites, **fields)


def series(*changes, **options):
    return [summary(n, HEALTHY | change, **options) for n, change in enumerate(changes, 1)]


def test_diverged_site_does_not_hide_another():
    rounds = series({}, {"e": 2}, {"e": 2, "a": 1e308})
    assert find_outliers(rounds) == (
        Outlier("a", "loss", 3, 3, is_current=True),
        Outlier("e", "loss", 2, 3, is_current=True),
    )


def test_divergence_of_a_site_with_different_data_has_its_own_date():
    rounds = series({"a": 1.3}, {"a": 1.3}, {"a": 50}, {"a": 1e9})
    assert find_outliers(rounds) == (Outlier("a", "loss", 3, 4, is_current=True),)


def test_ruined_model_does_not_erase_who_stood_out_before():
    rounds = series({}, {"e": 2}, {"e": 2, "a": 1e9}, dict.fromkeys(HEALTHY, 1e8))
    assert find_outliers(rounds) == (
        Outlier("a", "loss", 3, 3, is_current=False),
        Outlier("e", "loss", 2, 3, is_current=False),
    )


def test_model_that_recovered_from_a_divergence_hides_nobody():
    rounds = series({}, dict.fromkeys(HEALTHY, 1e8), {}, {"e": 2})
    assert find_outliers(rounds) == (Outlier("e", "loss", 4, 4, is_current=True),)


def test_shrinking_loss_of_a_ruined_model_still_shows_who_differs():
    rounds = series({}, dict.fromkeys(HEALTHY, 1e8), dict.fromkeys(HEALTHY, 100) | {"e": 900})
    assert find_outliers(rounds) == (Outlier("e", "loss", 3, 3, is_current=True),)


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param(series({"a": 1.2}, {}), id="a small difference that has ended"),
        pytest.param(series({"a": 0.1}), id="better than the others"),
        pytest.param(series({"a": 9}, name="steps", mode=None), id="no direction"),
        pytest.param(series({}, dict.fromkeys(HEALTHY, 1e-6) | {"a": 1e-3}), id="near zero"),
        pytest.param(series(dict.fromkeys(HEALTHY, 0) | {"a": 1e-3}), id="median of zero"),
        pytest.param(series({"a": 3.9}, name="(seconds)"), id="within the polling delay"),
        pytest.param(series({"a": 2.9}, name="(norm)"), id="more local steps"),
        pytest.param(series(dict.fromkeys(HEALTHY, 0), name="(norm)"), id="no site moves"),
        pytest.param([summary(1, {"a": 1, "b": 9})], id="two sites"),
        pytest.param(series({"a": 9}, discarded=True), id="discarded"),
    ],
)
def test_nobody_stands_out(rounds):
    assert find_outliers(rounds) == ()


@pytest.mark.parametrize(
    ("name", "mode", "value"),
    [("accuracy", "Max", 0.8), ("(norm)", None, 0), ("(norm)", None, 4), ("(seconds)", "Min", 5)],
)
def test_each_kind_of_value_can_stand_out(name, mode, value):
    rounds = series({}, {"c": value}, name=name, mode=mode)
    assert find_outliers(rounds) == (Outlier("c", name, 2, 2, is_current=True),)


def test_rounds_outside_the_sample_do_not_interrupt():
    without = {name: value for name, value in HEALTHY.items() if name != "e"}
    rounds = [summary(n, without | ({"e": 2} if n % 2 else {})) for n in (1, 2, 3, 4)]
    assert find_outliers(rounds) == (Outlier("e", "loss", 1, 3, is_current=True),)


@pytest.mark.parametrize(("loss", "expected"), [(1.0, []), (2.0, ["late"])])
def test_late_update_is_compared_with_the_round_that_it_was_trained_for(loss, expected):
    values = dict.fromkeys(HEALTHY, 0.2) | {"late": loss}
    rounds = [*series({}), summary(2, values, late_updates={"late": LateUpdate(1, 1, 1.0)})]
    assert [outlier.member for outlier in find_outliers(rounds)] == expected
