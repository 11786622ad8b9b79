"""Rank models by their frozen evaluations.

Sites differ more than models do, so a mean over other sites or other data proves nothing. Such a
model is kept next to the best one.

Only its size identifies a test set. To name the best model, a gradual change of size is taken for
the same data. That is a guess, because a score on few examples may be luck. A model that loses only
by this guess is therefore kept as a runner-up.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from itertools import product
from typing import Any, NamedTuple

from gradsharding._coordinator.planning.inputs.metrics import MemberCoverage
from gradsharding._coordinator.series.ranking.value import Best, Losses, best_from, list_models
from gradsharding._shared.documents.evaluation import ModelEvaluations, Score, weighted_mean
from gradsharding._shared.text import abbreviate
from gradsharding.api.series import MIN

MAX_INCOMPARABLE = 8
"""The unbeaten models that are kept besides the best, so that retention still frees space."""

MAX_RUNNERS_UP = 8
"""Without a limit, a test set that keeps growing would make retention keep every worse model."""

_SIZE_TOLERANCE = 1.1
"""A test set that is at most 10% larger is hardly better evidence, and many vary by that much."""


class Evaluated(NamedTuple):
    """A model's mean, and the ``scores`` behind it.

    ``sizes`` has every member that was to score, with the last two sizes of the test set that it
    used, if it gave any. With only one, a somewhat short evaluation would make the next a jump.
    ``not_finite`` has the values that are not among the ``scores``, because no mean can hold them.
    """

    best: Best
    scores: Mapping[str, Score]
    sizes: Mapping[str, tuple[int, ...]]
    not_finite: Mapping[str, float]

    @property
    def weight(self) -> int:
        """The total weight of the scores."""
        return sum(score.weight for score in self.scores.values())

    def shared_with(self, other: Evaluated) -> Evaluated:
        """Keep the scores of the members that were to score the other model too, on the same data."""
        scores = {
            name: score
            for name, score in self.scores.items()
            if name in other.sizes and _is_same_data(self.sizes[name], other.sizes[name])
        }
        return self._replace(scores=scores)

    def following(self, later: Evaluated) -> Evaluated:
        """Adopt the new sizes of the test sets that a later evaluation has used too."""
        sizes = dict(self.sizes)
        for name, old in self.sizes.items():
            new = later.sizes.get(name)
            if old and new and _is_same_data(old, new):
                sizes[name] = (old[-1], new[-1])
        return self._replace(sizes=sizes)

    def as_measured(self) -> Evaluated:
        """Return to the sizes on which this model was scored, which undoes ``following``."""
        sizes = dict(self.sizes)
        for name, score in self.scores.items():
            if sizes[name]:
                sizes[name] = (score.weight,)
        return self._replace(sizes=sizes)

    def has_fewer_examples(self, other: Evaluated) -> bool:
        """Check whether the other model was scored on clearly more examples, where that is known."""
        common = self.shared_with(other).scores.keys() & other.scores.keys()
        sized = [name for name in common if self.sizes[name] and other.sizes[name]]
        own_examples = sum(self.scores[name].weight for name in sized)
        other_examples = sum(other.scores[name].weight for name in sized)
        return other_examples > _SIZE_TOLERANCE * own_examples

    def on_any_data(self) -> Evaluated:
        """Forget the sizes, so that only the members decide whether this is comparable."""
        return self._replace(sizes=dict.fromkeys(self.sizes, ()))


def _is_same_data(sizes: tuple[int, ...], others: tuple[int, ...]) -> bool:
    """Take a test set for another one if its size has changed by more than a factor of two."""
    if not sizes or not others:
        return True
    return any(max(pair) <= 2 * min(pair) for pair in product(sizes, others))


def evaluated_from(frozen: ModelEvaluations, metric: str | None) -> Evaluated | None:
    """Return a record's values of a metric, or None if no site reported it."""
    if metric is None or (summary := frozen.summary(metric)) is None:
        return None
    coverage = MemberCoverage(len(summary.values), len(frozen.members))
    best = Best(frozen.number + 1, summary.mean, frozen.model.key, coverage, evaluated=True)
    sizes: dict[str, tuple[int, ...]] = dict.fromkeys(frozen.members, ())
    for name, evaluation in frozen.sites.items():
        sizes[name] = () if evaluation.num_examples is None else (evaluation.num_examples,)
    return Evaluated(best, frozen.scores(metric), sizes, frozen.not_finite(metric))


class EvaluationRanking:
    """The evaluated models that no other has beaten, in one direction.

    Two models are compared on their common sites, if those hold at least half of each one's weight.
    But a model loses first if it has failed at more sites where the other has a finite score.
    Of equal values, the earliest wins. The models that remain cannot be compared with each other.
    The members of the latest evaluation choose the best of them, because a member that has left
    will never score a better model.
    """

    def __init__(self, mode: str) -> None:
        self._sign = 1 if mode == MIN else -1
        self._unbeaten: list[Evaluated] = []
        """Oldest first."""
        self._runners_up: list[Evaluated] = []
        """The models that have lost, but that no other ``_rules_out``. Best value first."""
        self._latest: Evaluated | None = None
        self.best: Best | None = None
        """The unbeaten model that does best with the current members, on their current data."""
        self.unimproved = Losses()

    @property
    def kept(self) -> list[Best]:
        """The values of the unbeaten models, and then those of the runners-up."""
        return [model.best for model in self._unbeaten] + self.runners_up

    @property
    def runners_up(self) -> list[Best]:
        """The values that have lost only on a test set of another size, best first."""
        return [model.best for model in self._runners_up]

    def state(self) -> dict[str, Any]:
        """Return what ``restore`` needs, as JSON values."""
        # The sites' own scores stay in their records, which fewer people may be allowed to read.
        return {
            "unbeaten": [asdict(model.best) for model in self._unbeaten],
            "runners_up": [asdict(best) for best in self.runners_up],
            "sizes": [dict(model.sizes) for model in self._unbeaten],
            "best": self.best and self.kept.index(self.best),
            "latest": self._latest and asdict(self._latest.best),
            "unimproved": asdict(self.unimproved),
        }

    def restore(self, state: Mapping[str, Any], read: Callable[[Best], Evaluated]) -> None:
        """Continue from a ``state``. ``read`` returns the scores behind a value."""
        self._unbeaten = []
        for best, stored in zip(state["unbeaten"], state["sizes"], strict=True):
            sizes = {name: tuple(recent) for name, recent in stored.items()}
            self._unbeaten.append(read(best_from(best))._replace(sizes=sizes))
        self._runners_up = [read(best_from(best)) for best in state["runners_up"]]
        self.best = self.kept[state["best"]] if self._unbeaten else None
        self._latest = state["latest"] and read(best_from(state["latest"]))
        self.unimproved = Losses(**state["unimproved"])

    def follow_test_sets(self, later: Evaluated) -> None:
        """Note the sizes in the next evaluation, which matter even if its model is deleted."""
        self._unbeaten = [model.following(later) for model in self._unbeaten]

    def add(self, candidate: Evaluated) -> None:
        """Rank a model. An earlier one may be added again, to confirm that it loses."""
        previous = self._latest
        if previous is None or candidate.best.round > previous.best.round:
            self._latest = candidate
            self.follow_test_sets(candidate)
        rivals = [model.as_measured() for model in self._unbeaten] + self._runners_up
        remaining = []
        has_lost = False
        for earlier in self._unbeaten:
            wins = self._beats(candidate, earlier)
            if wins is None:
                remaining.append(earlier)
            elif not wins:
                remaining.append(earlier)
                has_lost = True
        has_won = len(remaining) < len(self._unbeaten)
        if not has_lost:
            remaining.append(candidate)
        self._unbeaten = sorted(remaining, key=lambda model: model.best.round)
        if previous is None or not self._is_outlier(candidate, previous):
            self._choose_best(previous)
        if has_won or self.best == candidate.best:
            self.unimproved.clear()
        elif has_lost:
            self._count_loss(candidate, rivals)
        self._choose_runners_up(candidate, rivals)
        others = [model for model in self._unbeaten if model.best != self.best]
        if len(others) > MAX_INCOMPARABLE:
            self._unbeaten.remove(others[0])

    def _count_loss(self, candidate: Evaluated, rivals: list[Evaluated]) -> None:
        """Judge by test sets of a similar size, so that a lucky early score ends no series."""
        results = [self._beats(candidate, rival) for rival in rivals]
        if False in results:
            self.unimproved.add(candidate.best.model)
        elif True in results:
            self.unimproved.clear()

    def _choose_runners_up(self, candidate: Evaluated, rivals: list[Evaluated]) -> None:
        possible = [rival for rival in rivals if not self._rules_out(candidate, rival)]
        if not any(self._rules_out(rival, candidate) for rival in rivals):
            possible.append(candidate)
        unbeaten = [model.best for model in self._unbeaten]
        beaten = [model for model in possible if model.best not in unbeaten]
        self._runners_up = sorted(beaten, key=self._order)
        while len(self._runners_up) > MAX_RUNNERS_UP:
            self._runners_up.remove(min(reversed(self._runners_up), key=self._size_gap))

    def _rules_out(self, winner: Evaluated, loser: Evaluated) -> bool:
        """Check whether a model wins on about as many examples as the other, or up to twice as many."""
        if winner.has_fewer_examples(loser):
            return False
        if winner.best.round > loser.best.round:
            return self._beats(winner, loser) is True
        return self._beats(loser, winner) is False

    def _size_gap(self, model: Evaluated) -> float:
        """Return how far a model's test set is in size from the nearest one with a better value."""
        kept = self._unbeaten + self._runners_up
        sizes = [other.weight for other in kept if self._order(other) < self._order(model)]
        factors = [max(size, model.weight) / min(size, model.weight) for size in sizes]
        return min(factors, default=math.inf)

    def _order(self, model: Evaluated) -> tuple[float, int]:
        return self._sign * model.best.value, model.best.round

    def _is_outlier(self, candidate: Evaluated, previous: Evaluated) -> bool:
        """Recognize a jump in size that may be an accident, until the next evaluation repeats it."""
        leader = next((model for model in self._unbeaten if model.best == self.best), None)
        if leader is None:
            return False
        if any(self._beats(candidate, other) is not None for other in (leader, previous)):
            return False
        has_better_value = self._beats(candidate.on_any_data(), leader)
        if has_better_value is None:  # other members have scored it
            return False
        # A better value on more data needs no confirmation, such as a full test after partial ones.
        return not (has_better_value and candidate.weight > max(leader.weight, previous.weight))

    def _choose_best(self, previous: Evaluated | None) -> None:
        assert self._latest is not None
        leader, *others = (model.shared_with(self._latest) for model in self._unbeaten)
        for model in others:
            wins = self._beats(model, leader)
            if wins is None:
                wins = model.weight > leader.weight
            if wins:
                leader = model
        if previous is not None and leader.best == previous.best:
            self.unimproved.clear()  # a confirmed test set resets the patience
        self.best = leader.best

    def doubts(self, metric: str) -> Iterator[str]:
        """Explain why another model may be better than ``best``."""
        best = self.best
        others = [model.best for model in self._unbeaten if model.best != best]
        if best is not None and others:
            yield (
                f"the {metric!r} of {best.model} cannot be compared with that of "
                f"{list_models(others)}, because other members or other test sets hold most of an "
                "evaluation's weight. The current members' scores decide which is the best, and "
                f"retention keeps up to {MAX_INCOMPARABLE} others"
            )

    def describe_failures(self, metric: str) -> Iterator[str]:
        """Name the sites at which the best model, or else the latest one, has no usable score."""
        leaders = [model for model in self._unbeaten if model.best == self.best]
        for model in (*leaders, self._latest):
            if model is not None and (failures := self._failures(model)):
                sites = abbreviate([f"{value} at {name}" for name, value in failures.items()], 3)
                yield (
                    f"the {metric!r} of {model.best.model} is {sites}. Its mean leaves that out, "
                    "but it loses to any model that has a finite score there"
                )
                return

    def _failures(self, model: Evaluated) -> dict[str, float]:
        """Return the values that are NaN or infinitely bad. A perfect PSNR is infinite too."""
        perfect = -self._sign * math.inf
        return {name: value for name, value in model.not_finite.items() if value != perfect}

    def _beats(self, candidate: Evaluated, earlier: Evaluated) -> bool | None:
        """Compare two models on their common sites. Return None if those hold too little weight."""
        new_failures = self._failures(candidate).keys() & earlier.scores.keys()
        old_failures = self._failures(earlier).keys() & candidate.scores.keys()
        if len(new_failures) != len(old_failures):
            return len(new_failures) < len(old_failures)
        common = candidate.shared_with(earlier).scores.keys() & earlier.scores.keys()
        if not common:
            return None
        shared = []
        for model in (candidate, earlier):
            scores = [model.scores[name] for name in common]
            if 2 * sum(score.weight for score in scores) < model.weight:
                return None
            shared.append(scores)
        # Rounded like the published means, so that values that are shown as equal are equal.
        new, old = (float(weighted_mean(scores)) for scores in shared)
        return self._sign * new < self._sign * old
