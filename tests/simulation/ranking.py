"""Rank the models by the rules in docs/reference, from what the sites measured. No product code."""

from copy import deepcopy
from dataclasses import dataclass, field
from fractions import Fraction
from typing import NamedTuple

from simulation.features import evaluator_names

MAX_OTHERS = 8
USUAL_SIGNS = {"loss": 1, "accuracy": -1}


class Score(NamedTuple):
    """What is known about a model: the value and the weight of each site."""

    model: int
    values: dict
    weights: dict
    is_evaluated: bool = True
    is_discarded: bool = False
    """Whether it comes from the updates of a discarded round."""
    examples: dict | None = None
    """The members that were to evaluate it, each with the known sizes of its test set."""

    @property
    def sites(self):
        return frozenset(self.values)

    def weight(self, sites=None):
        return sum(self.weights[site] for site in (self.sites if sites is None else sites))

    def mean(self, sites=None):
        sites = self.sites if sites is None else sites
        total = sum(Fraction(self.values[site]) * self.weights[site] for site in sites)
        return float(total / self.weight(sites))


@dataclass
class Ranking:
    """Retention must keep the ``kept`` models, and no others.

    The docs do not say how every score affects the patience, so its count has two bounds.
    """

    best: Score | None = None
    kept: set = field(default_factory=set)
    least_unimproved: int = 0
    most_unimproved: int = 0
    winners: set = field(default_factory=set)
    """The kept models that get a successor if they are deleted."""
    runners_up: set = field(default_factory=set)
    """The kept models whose updates never had the leading value."""


def evaluated_score(number, record, metric):
    """A site that gives no number of examples weighs as much as the average of the others."""
    sites = {site: row for site, row in record["sites"].items() if metric in row["metrics"]}
    given = [row["num_examples"] for row in sites.values() if row["num_examples"]]
    average = sum(given) // len(given) if given else 1
    values = {site: row["metrics"][metric] for site, row in sites.items()}
    weights = {site: row["num_examples"] or average for site, row in sites.items()}
    sizes = {site: sites.get(site, {}).get("num_examples") for site in record["members"]}
    examples = {site: [size] if size else [] for site, size in sizes.items()}
    return Score(number, values, weights, examples=examples)


def reported_score(trainings, metric, is_discarded):
    """Score the model that all of a round's fresh updates started from."""
    if not trainings:
        return None
    values = {one.site: one.metrics[metric] for one in trainings}
    weights = {one.site: one.weight for one in trainings}
    return Score(trainings[0].base, values, weights, False, is_discarded)


def rank(scores, spec, missing):
    """Rank all models. If a winner is among the ``missing`` ones, the others provide a successor."""
    ranking = _rank_without(scores, spec, ())
    if ranking.winners.intersection(missing):
        remaining = _rank_without(scores, spec, missing)
        ranking.kept |= remaining.kept
        if ranking.best.model in missing:
            ranking.best = remaining.best
    return ranking


def _rank_without(scores, spec, missing):
    """If the mode contradicts the metric's name, both extremes stay and the patience is off."""
    sign = -1 if spec["best"].get("mode") == "Max" else 1
    ranking = _rank_in_direction(scores, spec, missing, sign)
    if sign == USUAL_SIGNS[spec["best"]["metric"]]:
        return ranking
    opposite = _rank_in_direction(scores, spec, missing, -sign)
    kept = ranking.kept | opposite.kept
    return Ranking(ranking.best, kept, winners=ranking.winners | opposite.winners)


def _rank_in_direction(scores, spec, missing, sign):
    remaining = [score for score in scores if score.model not in missing]
    ranking = _by_updates([score for score in remaining if not score.is_evaluated], sign)
    evaluated = [score.model for score in scores if score.is_evaluated]
    if evaluated:
        never_evaluated = {
            model for model in ranking.kept - ranking.runners_up if model < evaluated[0]
        }
        ranking = _by_evaluations([score for score in scores if score.is_evaluated], missing, sign)
        ranking.kept |= never_evaluated
        ranking.winners |= never_evaluated
    elif evaluator_names(spec):
        return Ranking()
    if ranking.best is not None:
        ranking.winners.add(ranking.best.model)
    return ranking


def _is_similar(sizes, others):
    ratios = [size / other for size in sizes[-2:] for other in others[-2:]]
    return not ratios or any(0.5 <= ratio <= 2 for ratio in ratios)


def _extend_sizes(score, later):
    for site, sizes in score.examples.items():
        new = later.examples.get(site, [])
        if sizes and _is_similar(sizes, new):
            sizes.extend(new)


def _awaits_confirmation(score, previous, best, sign):
    if _beats(score, best, sign) is not None or _beats(score, previous, sign) is not None:
        return False
    unsized = score._replace(examples={site: [] for site in score.examples})
    wins = _beats(unsized, best, sign)
    if wins:
        return score.weight() <= best.weight() or score.weight() <= previous.weight()
    return wins is not None


def _on_data_of(score, other):
    """Keep the sites that were to score the other model too, on a test set of a similar size."""
    values = {}
    for site in score.sites & other.examples.keys():
        if _is_similar(score.examples[site], other.examples[site]):
            values[site] = score.values[site]
    return score._replace(values=values)


def _beats(new, old, sign):
    """Compare on the common sites. Return None unless they hold half of each model's examples."""
    common = _on_data_of(new, old).sites & old.sites
    if not common or any(2 * score.weight(common) < score.weight() for score in (new, old)):
        return None
    return sign * new.mean(common) < sign * old.mean(common)


def _is_conclusive(winner, loser):
    """A win may be luck if the loser had over 10% more examples."""
    common = _on_data_of(winner, loser).sites & loser.sites
    sized = [site for site in common if winner.examples[site] and loser.examples[site]]
    return 11 * winner.weight(sized) >= 10 * loser.weight(sized)


def _not_ruled_out(new, earlier, sign):
    models = {score.model for score in [*earlier, new]}
    for old in earlier:
        wins = _beats(new, old, sign)
        winner, loser = (new, old) if wins else (old, new)
        if wins is not None and _is_conclusive(winner, loser):
            models.discard(loser.model)
    return models


def _by_evaluations(scores, missing, sign):
    """No simulated series is long enough to reach the limit on runners-up."""
    unbeaten = []
    runners_up = set()
    best = None
    unimproved = 0
    previous = None
    for recorded in scores:
        for old in unbeaten:
            _extend_sizes(old, recorded)
        if recorded.model in missing:
            continue
        score = recorded._replace(examples=deepcopy(recorded.examples))
        kept = runners_up | {old.model for old in unbeaten}
        earlier = [old for old in scores if old.model in kept]
        on_similar_sizes = [_beats(recorded, old, sign) for old in earlier]
        results = [_beats(score, old, sign) for old in unbeaten]
        unbeaten = [old for old, wins in zip(unbeaten, results, strict=True) if not wins]
        if False not in results:
            unbeaten.append(score)
        if best not in unbeaten or not _awaits_confirmation(score, previous, best, sign):
            best = _choice_of_current_scorers(unbeaten, score, sign)
            if previous is not None and best.model == previous.model:
                unimproved = 0
        previous = recorded
        if best is score or True in results:
            unimproved = 0
        elif False in results and False in on_similar_sizes:
            unimproved += 1
        elif False in results and True in on_similar_sizes:
            unimproved = 0
        runners_up = _not_ruled_out(recorded, earlier, sign) - {old.model for old in unbeaten}
        others = [other for other in unbeaten if other is not best]
        unbeaten = [other for other in unbeaten if other is best or other in others[-MAX_OTHERS:]]
    return Ranking(best, runners_up | {score.model for score in unbeaten}, unimproved, unimproved)


def _choice_of_current_scorers(unbeaten, latest, sign):
    best = unbeaten[0]
    for score in unbeaten[1:]:
        new = _on_data_of(score, latest)
        old = _on_data_of(best, latest)
        wins = _beats(new, old, sign)
        if wins or (wins is None and new.weight() > old.weight()):
            best = score
    return best


def _by_updates(scores, sign):
    def is_better(new, old):
        return sign * new.mean() < sign * old.mean()

    ranking = Ranking()
    displaced = {}
    outweighed = None
    for score in scores:
        best = ranking.best
        if score.sites in displaced and is_better(score, displaced[score.sites]):
            displaced[score.sites] = score
        if best is None:
            ranking = Ranking(score)
        elif is_better(score, best) and 2 * score.weight() >= best.weight():
            ranking = Ranking(score)
            if score.sites != best.sites:
                displaced.setdefault(best.sites, best)
        elif score.weight() > 2 * best.weight():
            ranking = Ranking(score)
            if outweighed is None or is_better(best, outweighed):
                outweighed = best
        else:
            _count_loss(ranking, score)
            continue
        if displaced.get(score.sites) is score:
            del displaced[score.sites]
        if outweighed is not None and is_better(score, outweighed):
            outweighed = None
    kept = (ranking.best, outweighed, *list(displaced.values())[-MAX_OTHERS:])
    ranking.kept = {score.model for score in kept if score is not None}
    ranking.runners_up = _best_of_each_group(scores, sign) - ranking.kept
    ranking.kept |= ranking.runners_up
    return ranking


def _best_of_each_group(scores, sign):
    models = set()
    for sites in {score.sites for score in scores}:
        group = [score for score in scores if score.sites == sites]
        models.add(min(group, key=lambda score: sign * score.mean()).model)
    return models


def _count_loss(ranking, score):
    if score.sites != ranking.best.sites:
        ranking.least_unimproved = 0  # it may be an improvement for its own sites
        ranking.most_unimproved += not score.is_discarded
    elif not score.is_discarded and score.model != ranking.best.model:
        ranking.least_unimproved += 1
        ranking.most_unimproved += 1
