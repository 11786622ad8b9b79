"""Who stands out from a round's median or from their own past, and since when."""

import pytest
from support.outliers import find_outliers

from gradsharding._tools.reports.evaluations import site_metric
from gradsharding.sdk import LateUpdate, Outlier, RoundSummary

HEALTHY = {"a": 1.0, "b": 1.02, "c": 0.98, "d": 1.01, "e": 1.0}


def summary(number, values, name="loss", mode="Min", **fields):
    sites = {name: site_metric(values, 1.0, mode)}
    return RoundSummary(number, "Succeeded", "key", sites=sites, **fields)


def series(*changes, **options):
    return [summary(n, HEALTHY | change, **options) for n, change in enumerate(changes, 1)]


def worse(member, first, last, name="loss", is_current=True):
    return Outlier(member, name, first, last, is_current, has_worsened=True)


def hospitals(*later):
    """Three sites whose losses converge for six rounds, and then have these values."""
    losses = [(x, x * 1.1, x * 0.9) for x in (0.95, 0.6, 0.4, 0.3, 0.23, 0.19)]
    rows = enumerate([*losses, *later], 1)
    return [summary(number, dict(zip("abc", row, strict=True))) for number, row in rows]


@pytest.mark.parametrize("bad", [1.09, 0.57])
@pytest.mark.parametrize("rounds_after", [0, 1, 2, 3])
def test_site_that_spoils_the_model_keeps_its_date_when_the_others_follow(bad, rounds_after):
    later = [(bad, 0.19, 0.16), (bad, bad * 1.3, bad), (bad * 1.4, bad, bad), (bad, bad, bad)]
    first, *others = find_outliers(hospitals(*later[: rounds_after + 1]))
    assert first == worse("a", 7, 7 + rounds_after)
    assert not any(other.has_worsened for other in others)


@pytest.mark.parametrize(
    "later",
    [
        pytest.param([(0.5, 0.2, 0.16), (0.17, 0.18, 0.15)], id="a spike that has passed"),
        pytest.param([(0.6, 0.2, 0.2), (0.17, 0.2, 0.2), (0.6, 0.2, 0.2)], id="oscillation"),
        pytest.param([(0.9, 0.95, 0.85)], id="all sites at once"),
        pytest.param([(0.01, 0.01, 0.01), (0.04, 0.01, 0.01)], id="near zero"),
    ],
)
def test_no_site_has_worsened(later):
    assert not any(found.has_worsened for found in find_outliers(hospitals(*later)))


def test_site_with_the_lowest_loss_can_worsen():
    rounds = series({"a": 0.2}, {"a": 0.2}, {"a": 0.7})
    assert find_outliers(rounds) == (worse("a", 3, 3),)


def test_falling_score_is_a_setback():
    rounds = series({}, {"c": 0.5}, name="dice", mode="Max")
    assert find_outliers(rounds) == (worse("c", 2, 2, "dice"),)


def test_diverged_site_does_not_hide_another():
    rounds = series({}, {"e": 2}, {"e": 2, "a": 1e308})
    assert find_outliers(rounds) == (worse("e", 2, 3), worse("a", 3, 3))


def test_divergence_of_a_site_with_different_data_has_its_own_date():
    rounds = series({"a": 1.3}, {"a": 1.3}, {"a": 50}, {"a": 1e9})
    assert find_outliers(rounds) == (worse("a", 3, 4),)


def test_ruined_model_does_not_erase_who_stood_out_before():
    rounds = series({}, {"e": 2}, {"e": 2, "a": 1e9}, dict.fromkeys(HEALTHY, 1e8))
    assert find_outliers(rounds) == (worse("e", 2, 4), worse("a", 3, 4))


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
