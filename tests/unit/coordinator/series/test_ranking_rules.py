"""The rankings by evaluations and by updates, without a store."""

import json

import pytest

from gradsharding._coordinator.series.ranking.evaluations import (
    MAX_INCOMPARABLE,
    MAX_RUNNERS_UP,
    EvaluationRanking,
    evaluated_from,
)
from gradsharding._coordinator.series.ranking.updates import Reported, UpdateRanking
from gradsharding._coordinator.series.ranking.value import Best
from gradsharding._shared.documents.evaluation import Evaluation, ModelEvaluations, ModelId
from gradsharding.api.series import MAX, MIN


def model(number, absent=(), **scores):
    """Each score is a loss and the size of the test set."""
    identity = ModelId(str(number), "etag")
    sites = {
        name: Evaluation(identity, {"loss": loss}, size) for name, (loss, size) in scores.items()
    }
    record = ModelEvaluations(number, identity, 0.0, (*sites, *absent), 1.0, sites)
    return evaluated_from(record, "loss")


def ranked(*models, mode=MIN):
    ranking = EvaluationRanking(mode)
    for candidate in models:
        ranking.add(candidate)
    return ranking


def outcome(ranking):
    return int(ranking.best.model), sorted(int(best.model) for best in ranking.kept)


@pytest.mark.parametrize(("mode", "best"), [(MIN, 2), (MAX, 3)])
def test_earliest_of_the_best_values_wins(mode, best):
    losses = enumerate([5, 1, 9, 1, 9], start=1)
    models = [model(number, lab=(loss, 10)) for number, loss in losses]
    assert outcome(ranked(*models, mode=mode)) == (best, [best])


@pytest.mark.parametrize("size", [1, 100, None])
def test_new_evaluator_chooses_the_best_and_the_former_one_is_kept(size):
    ranking = ranked(model(1, old=(1, 100)), model(2, new=(9, size)), model(3, new=(8, size)))
    assert outcome(ranking) == (3, [1, 3])


def test_returning_evaluator_gets_its_best_model_back():
    ranking = ranked(model(1, old=(1, 10)), model(2, new=(0, 99)), model(3, old=(2, 10)))
    assert outcome(ranking) == (1, [1, 2])


@pytest.mark.parametrize(
    ("size", "best", "kept"),
    [(49, 2, [1, 2]), (50, 1, [1]), (200, 1, [1, 2]), (201, 2, [1, 2]), (None, 1, [1])],
)
def test_test_set_of_another_size_is_not_compared(size, best, kept):
    ranking = ranked(model(1, lab=(1, 100)), model(2, lab=(9, size)), model(3, lab=(9, size)))
    assert outcome(ranking) == (best, kept)


@pytest.mark.parametrize(("loss", "best"), [(4, 2), (6, 1)])
def test_remaining_evaluator_compares_its_own_scores(loss, best):
    ranking = ranked(model(1, large=(1, 900), small=(5, 10)), model(2, small=(loss, 10)))
    assert outcome(ranking) == (best, [1, 2])


def test_evaluator_that_misses_a_model_is_still_current():
    both = model(1, large=(5, 900), small=(5, 10))
    assert outcome(ranked(both, model(2, absent=["large"], small=(1, 10)))) == (1, [1, 2])


def test_oldest_incomparable_models_are_dropped():
    models = [model(number, **{f"lab{number}": (1, 10)}) for number in range(30)]
    expected = (29, list(range(29 - MAX_INCOMPARABLE, 30)))
    assert outcome(ranked(*models)) == expected
    assert outcome(ranked(*models, models[0])) == expected  # as before a deletion


def test_best_model_is_never_dropped():
    names = [f"lab{number}" for number in range(30)]
    models = [
        model(number, set(names) - {name}, **{name: (1, 100 - number)})
        for number, name in enumerate(names)
    ]
    assert outcome(ranked(*models)) == (0, [0, *range(30 - MAX_INCOMPARABLE, 30)])


def test_restored_ranking_knows_the_current_evaluator():
    models = [model(1, old=(1, 10)), model(2, new=(1, 99)), model(3, old=(2, 10))]
    state = json.loads(json.dumps(ranked(*models).state()))
    restored = EvaluationRanking(MIN)
    restored.restore(state, {candidate.best: candidate for candidate in models}.__getitem__)
    assert outcome(restored) == (1, [1, 2])
    assert restored.unimproved.count == 1


def overfitting(sizes):
    """Return a model for each size of the test set. Model 1 is the best."""
    return [model(number, lab=(number, size)) for number, size in enumerate(sizes, start=1)]


@pytest.mark.parametrize(
    ("sizes", "kept"),
    [
        ([100, 180, 300, 500, 900], [1, 2, 3, 4, 5]),
        ([900, 500, 300, 180, 100], [1, 3, 5]),
        ([100, 200, 300, 155, 330, 360], [1, 2, 3, 6]),
        ([*range(1000, 1012)], [1]),
        ([100, 97, 104, 95, 108], [1]),
        ([100, 105, 110, 111, 115], [1, 4]),
        ([100, 100, 10], [1, 3]),
        ([100, 100, 900], [1, 3]),
        ([100, 10, 100, 10], [1, 2]),
        ([100, 200, 10, 400, 500], [1, 2, 3, 4, 5]),
        ([100, 10, 10, 100, 100], [1, 2]),
    ],
    ids=str,
)
def test_drift_and_single_jumps_in_size_keep_the_best_model(sizes, kept):
    models = overfitting(sizes)
    assert outcome(ranked(*models)) == (1, kept)
    for stop in range(1, len(models)):
        state = json.loads(json.dumps(ranked(*models[:stop]).state()))
        restored = EvaluationRanking(MIN)
        restored.restore(state, {candidate.best: candidate for candidate in models}.__getitem__)
        for candidate in models[stop:]:
            restored.add(candidate)
        assert restored.state() == ranked(*models).state()


@pytest.mark.parametrize(("size", "best"), [(10, 1), (900, 2)])
def test_better_value_after_a_jump_wins_at_once_only_on_more_data(size, best):
    assert outcome(ranked(model(1, lab=(5, 100)), model(2, lab=(1, size)))) == (best, [1, 2])


def test_patience_starts_anew_with_another_test_set():
    ranking = ranked(*overfitting([100, 100, 100, 10, 10]))
    assert outcome(ranking) == (4, [1, 4])
    assert ranking.unimproved.count == 1


@pytest.mark.parametrize(("lucky", "best"), [(1, 8), (1, 60), (4, 8), (12, 60)])
def test_lucky_scores_on_a_growing_test_set_never_cost_the_best_model(lucky, best):
    ranking = EvaluationRanking(MIN)
    for number in range(1, 100):
        error = number / 100 if number <= lucky else 6 + abs(number - best)
        ranking.add(model(number, lab=(error, 20 * number)))
        assert len(ranking.kept) <= 1 + MAX_RUNNERS_UP
    assert {1, best} <= set(outcome(ranking)[1])


def test_lucky_score_on_a_shrinking_test_set_keeps_the_former_best():
    assert outcome(ranked(model(1, lab=(6, 160)), model(2, lab=(5, 100)))) == (2, [1, 2])


def test_progress_on_slightly_fewer_examples_keeps_one_model():
    models = [model(number, lab=(-number, 1000 - number)) for number in range(1, 12)]
    assert outcome(ranked(*models)) == (11, [11])


def test_steady_progress_on_a_growing_test_set_keeps_one_model():
    models = [model(number, lab=(-number, 20 * number)) for number in range(1, 30)]
    assert outcome(ranked(*models)) == (29, [29])


def test_patience_runs_out_on_a_noisy_plateau_although_the_test_set_grows():
    plateau = [model(number, lab=(2 + number % 2, 1000 + number)) for number in range(1, 21)]
    assert ranked(model(0, lab=(1, 1000)), *plateau).unimproved.count == 20


def test_sampled_series_on_a_plateau_gets_no_new_warning_in_every_round():
    ranking = UpdateRanking(MIN, max_groups=100)
    messages = []
    for number in range(1, 50):
        value = Best(number, 1 + number / 1000, f"model-{number}")
        ranking.add(Reported(value, 100, f"sample-{number}", is_discarded=False))
        messages.extend(ranking.doubts("loss"))
    assert len(set(messages[5:])) == 1
