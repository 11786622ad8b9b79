"""Rank models by their frozen evaluations.

Sites differ more than models do, so a mean over other sites or other data proves nothing. Such a
model is kept next to the best one.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from typing import Any, NamedTuple

from gradsharding.api.series import MIN
from gradsharding.documents.evaluation import ModelEvaluations, Score, weighted_mean
from gradsharding.planning.inputs.metrics import MemberCoverage
from gradsharding.series.ranking.value import Best, Losses, best_from, list_models

MAX_INCOMPARABLE = 8
"""The unbeaten models that are kept besides the best, so that retention still frees space."""


class Evaluated(NamedTuple):
    """A model's mean, and the ``scores`` behind it.

    ``sizes`` has every member that was to score, with its ``num_examples`` if it gave one.
    """

    best: Best
    scores: Mapping[str, Score]
    sizes: Mapping[str, int | None]

    @property
    def weight(self) -> int:
        """The total weight of the scores."""
        return sum(score.weight for score in self.scores.values())

    def shared_with(self, other: "Evaluated") -> "Evaluated":
        """Keep the scores of the members that were to score the other model too, on the same data."""
        scores = {
            name: score
            for name, score in self.scores.items()
            if name in other.sizes and _is_same_data(self.sizes[name], other.sizes[name])
        }
        return self._replace(scores=scores)


def _is_same_data(size: int | None, other: int | None) -> bool:
    """Take a test set for another one if its size has changed by more than a factor of two."""
    if size is None or other is None:
        return True
    return max(size, other) <= 2 * min(size, other)


def evaluated_from(frozen: ModelEvaluations, metric: str | None) -> Evaluated | None:
    """Return a record's values of a metric, or None if no site reported it."""
    if metric is None or (summary := frozen.summary(metric)) is None:
        return None
    coverage = MemberCoverage(len(summary.values), len(frozen.members))
    best = Best(frozen.number + 1, summary.mean, frozen.model.key, coverage, evaluated=True)
    sizes: dict[str, int | None] = dict.fromkeys(frozen.members)
    sizes |= {name: evaluation.num_examples for name, evaluation in frozen.sites.items()}
    return Evaluated(best, frozen.scores(metric), sizes)


class EvaluationRanking:
    """The evaluated models that no other has beaten, in one direction.

    Two models are compared on their common sites, if those hold at least half of each one's weight.
    Of equal values, the earliest wins. The models that remain cannot be compared with each other.
    The members of the latest evaluation choose the best of them, because a member that has left
    will never score a better model.
    """

    def __init__(self, mode: str) -> None:
        self._sign = 1 if mode == MIN else -1
        self._unbeaten: list[Evaluated] = []
        """Oldest first."""
        self._latest: Evaluated | None = None
        self.unimproved = Losses()

    @property
    def best(self) -> Best | None:
        """The unbeaten model that does best with the current members, on their current data."""
        if self._latest is None:
            return None
        leader, *others = (model.shared_with(self._latest) for model in self._unbeaten)
        for model in others:
            wins = self._beats(model, leader)
            if wins is None:
                wins = model.weight > leader.weight
            if wins:
                leader = model
        return leader.best

    @property
    def kept(self) -> list[Best]:
        """The values of the unbeaten models."""
        return [model.best for model in self._unbeaten]

    def state(self) -> dict[str, Any]:
        """Return what ``restore`` needs, as JSON values."""
        # The sites' own scores stay in their records, which fewer people may be allowed to read.
        return {
            "unbeaten": [asdict(best) for best in self.kept],
            "latest": self._latest and asdict(self._latest.best),
            "unimproved": asdict(self.unimproved),
        }

    def restore(self, state: Mapping[str, Any], read: Callable[[Best], Evaluated]) -> None:
        """Continue from a ``state``. ``read`` returns the scores behind a value."""
        self._unbeaten = [read(best_from(best)) for best in state["unbeaten"]]
        self._latest = state["latest"] and read(best_from(state["latest"]))
        self.unimproved = Losses(**state["unimproved"])

    def add(self, candidate: Evaluated) -> None:
        """Rank a model. An earlier one may be added again, to confirm that it loses."""
        if self._latest is None or candidate.best.round > self._latest.best.round:
            self._latest = candidate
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
        best = self.best
        if has_won or best == candidate.best:
            self.unimproved.clear()
        elif has_lost:
            self.unimproved.add(candidate.best.model)
        others = [model for model in self._unbeaten if model.best != best]
        if len(others) > MAX_INCOMPARABLE:
            self._unbeaten.remove(others[0])

    def doubts(self, metric: str) -> Iterator[str]:
        """Explain why another model may be better than ``best``."""
        best = self.best
        others = [other for other in self.kept if other != best]
        if best is not None and others:
            yield (
                f"the {metric!r} of {best.model} cannot be compared with that of "
                f"{list_models(others)}, because other members or other test sets hold most of an "
                "evaluation's weight. The current members' scores decide which is the best, and "
                f"retention keeps up to {MAX_INCOMPARABLE} others"
            )

    def _beats(self, candidate: Evaluated, earlier: Evaluated) -> bool | None:
        """Compare two models on their common sites. Return None if those hold too little weight."""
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
