"""Check the best model and the patience against ``ranking``.

A runner reads the history while others add to it, and does not watch it for deletions. It must
therefore agree with one of the histories that it can have seen.
"""

from itertools import product
from math import isclose

from simulation.features import evaluator_names
from simulation.ledger import round_of
from simulation.ranking import Ranking, evaluated_score, rank, reported_score
from simulation.scheduler import require


def possible_rankings(ledger, spec, outset):
    """List the rankings that a runner may have reached in a step that began at ``outset``."""
    if "best" not in spec:
        return [Ranking()]
    histories = _possible_histories(ledger, spec, outset)
    pairs = product(histories, _possibly_missing(ledger, spec, outset))
    return [rank(scores, spec, missing) for scores, missing in pairs]


def _possible_histories(ledger, spec, outset):
    last = spec["rounds"]
    newest = [number for number in ledger.counted if number not in outset.counted]
    # A manifest that the user has deleted is known only to a runner that had read it before.
    oldest = [number + 1 for number in [0, *sorted(ledger.deleted_by_user)]]
    frozen = [number for number in ledger.frozen if number not in outset.frozen]
    for rounds, first, records in product(_prefixes(newest), oldest, _prefixes(frozen)):
        counted = [number for number in [*outset.counted, *rounds] if number <= last]
        reported = _reported(ledger, spec, [*counted, *ledger.discarded], first)
        yield [*reported, *_evaluated(ledger, spec, counted, {*outset.frozen, *records})]


def _prefixes(items, least=0):
    return [items[:length] for length in range(least, len(items) + 1)]


def _possibly_missing(ledger, spec, outset):
    """A runner looks for the best model when it starts, after an edit, and after each round."""
    newest = max((number for number in outset.counted if number <= spec["rounds"]), default=0)
    noticed = max(outset.deleted_at_edit, ledger.deleted_before.get(newest, 0))
    return _prefixes(ledger.deleted_models, noticed)


def _reported(ledger, spec, rounds, first):
    for number in sorted(set(rounds) & ledger.manifests.keys()):
        if not first <= number <= spec["rounds"]:
            continue
        # The metrics of a stale update describe an earlier model, and are left out.
        trainings = ledger.fresh_participants(number)
        score = reported_score(trainings, spec["best"]["metric"], number in ledger.dropped)
        if score is not None and score.model not in ledger.dropped:
            yield score


def _evaluated(ledger, spec, counted, frozen):
    """Yield the scores up to the first record that is open, once a round has counted."""
    if "evaluation" not in spec or (spec["rounds"] and not (counted or ledger.dropped)):
        return
    for number in [0, *counted]:
        if number not in ledger.records or number in ledger.dropped:
            continue
        if number not in frozen:
            return
        score = evaluated_score(number, ledger.records[number], spec["best"]["metric"])
        if score.values:
            yield score


def is_behind(standing):
    return any(warning.code == "UpkeepFailed" for warning in standing.warnings)


def check_best(rankings, best):
    """Check the best model of a status, its value, and where that comes from."""
    expected = [ranking.best for ranking in rankings]
    is_right = any(_matches(best, score) for score in expected)
    require(is_right, f"the best model is {best}, not {expected[-1]}")


def _matches(best, score):
    if best is None or score is None:
        return best is None and score is None
    coverage = best.member_coverage
    return (
        round_of(best.model) == score.model
        and isclose(best.value, score.mean())
        and best.evaluated == score.is_evaluated
        and (coverage is None or coverage.count == len(score.sites))
    )


def check_offered(rankings, ledger, model):
    """Check the best model of a pointer."""
    offered = model and round_of(model.key)
    expected = {ranking.best and ranking.best.model for ranking in rankings}
    if expected.intersection(ledger.deleted_models):
        expected.add(None)  # its successor is chosen with the next round
    require(offered in expected, f"the pointer offers {offered} as the best, not {expected}")


def check_warnings(rankings, ledger, spec, standing):
    """Check that a finished series names its reasons to doubt the best model."""
    codes = {warning.code for warning in standing.warnings}
    if evaluator_names(spec):
        models = [number for number in [0, *ledger.counted] if number <= spec["rounds"]]
        records = [ledger.records[number] for number in models if number in ledger.frozen]
        has_unscored = not all(record["sites"] for record in records)
        require(("ModelsUnscored" in codes) == has_unscored, f"the series warns with {codes}")
    # The initial model stays anyway, and deleted ones are no longer worth a warning.
    rivals = [set(filter(ledger.has_model, ranking.kept - {0})) for ranking in rankings]
    if min(map(len, rivals)) > 1:
        is_explained = codes & {"PartialMetrics", "BestDirection", "BestUnavailable"}
        require(is_explained, f"the models {rivals[-1]} are kept without a warning")


def check_early_stop(rankings, spec):
    patience = spec.get("best", {}).get("patience")
    require(patience is not None, "the series finishes early without a patience")
    count = max(ranking.most_unimproved for ranking in rankings)
    require(count >= patience, f"a patience of {patience} runs out after {count} models")


def check_patience_remains(rankings, ledger, spec, outset, number):
    """Check that a round may start."""
    patience = spec.get("best", {}).get("patience")
    if patience is None:
        return
    if "evaluation" in spec and not outset.frozen - ledger.dropped:
        return  # the first evaluation may yet replace the ranking by updates
    count = min(ranking.least_unimproved for ranking in rankings)
    require(count < patience, f"round {number} starts after {count} models without improvement")
