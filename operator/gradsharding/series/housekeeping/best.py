"""Track the best round of a series by a metric that its clients report.

A round's metrics describe the model that its clients started from, not the round's own output.
Once a frozen evaluation has the metric, only evaluations count: they are measured on other data, so
neither their values nor their weights compare with those of updates. Sites differ more than models do,
so a mean over other sites proves nothing, and its model is kept next to the best one.
In a series with evaluators, updates never count.

Pure, apart from its callbacks. ``ranking`` reads the inputs from the store. Only values that can
still matter are remembered. A change to the rules or to ``state`` needs a new ``checkpoint.VERSION``.
"""

import copy
import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from gradsharding.api.series import MAX, MIN, SeriesSpec
from gradsharding.documents.evaluation import ModelEvaluations, Score, weighted_mean
from gradsharding.documents.manifest import Manifest
from gradsharding.errors import ModelWarning
from gradsharding.evaluation.frozen import publishes_evaluations
from gradsharding.formats.names import client_of
from gradsharding.planning.inputs.metrics import (
    MAX_ROUND_METRICS,
    MemberCoverage,
    format_coverage,
    member_coverage,
)
from gradsharding.reason import WarningCode
from gradsharding.series.history_limits import DEFAULT_LIMITS, HistoryLimits

MAX_DISPLACED = 8
"""Former best models that are kept because other clients reported on them.

Rounds that sample their clients never have the same ones, and retention must still free space.
"""


MAX_DELETED = 8
"""The best of the deleted models, which are remembered to notice when one is restored."""

_USUAL_MODES = {
    # Min comes first, so that dice_loss and top1_error count as losses.
    MIN: "loss|err|error|perplexity|ppl|nll|mse|rmse|mae|mape|wer|cer|fid",
    MAX: (
        "acc|accuracy|top1|top5|auc|auroc|auprc|f1|precision|recall|dice|iou|miou|map|bleu|rouge"
        "|rougel|reward|r2|psnr|ssim|ndcg|mrr"
    ),
}


@dataclass(frozen=True, slots=True)
class Best:
    """The best ``value``, the ``round`` that reported it, and the key of the ``model`` it describes.

    ``member_coverage`` counts the members behind the value, and is None without members. An
    ``evaluated`` value comes from evaluations. Its ``round`` is the one after the model's too, which
    for the final model is beyond the last.
    """

    round: int
    value: float
    model: str
    member_coverage: MemberCoverage | None = None
    evaluated: bool = False

    @property
    def source(self) -> str:
        """Where the value comes from, for display."""
        return "in the members' evaluation" if self.evaluated else f"in round {self.round}"

    def describe(self, metric: str) -> str:
        """Format the value for display, such as ``loss 0.31 (2 of 3 members)``."""
        return f"{metric} {self.value:.6g}{format_coverage(self.member_coverage)}"

    def to_json(self, coverage_key: str = "member_coverage") -> dict[str, Any]:
        """Serialize for ``--json``, or with the key ``memberCoverage`` for ``status.best``."""
        coverage = {coverage_key: asdict(self.member_coverage)} if self.member_coverage else {}
        return {"round": self.round, "value": self.value, "model": self.model, **coverage}


def _best_from(state: Mapping[str, Any]) -> Best:
    counts = state["member_coverage"]
    coverage = None if counts is None else MemberCoverage(**counts)
    return Best(state["round"], state["value"], state["model"], coverage, state["evaluated"])


def usual_mode(metric: str) -> str | None:
    """Return the mode that the words of a metric's name suggest, if any."""
    words = re.sub("(?<=[a-z]{2})(?=[A-Z])", "_", metric).lower()
    for mode, pattern in _USUAL_MODES.items():
        if re.search(f"(?<![a-z])({pattern})(?![a-z])", words):
            return mode
    return None


@dataclass(slots=True)
class _Losses:
    """Counts the models that have lost a comparison since the last improvement."""

    count: int = 0
    latest: str | None = None

    def add(self, model: str) -> None:
        if model != self.latest:  # consecutive rounds may have started from the same model
            self.count += 1
        self.latest = model

    def clear(self) -> None:
        self.count = 0
        self.latest = None


class _Reported(NamedTuple):
    """A mean of the metrics inside updates. ``reporters`` is a digest of the clients behind it."""

    best: Best
    weight: int
    reporters: str
    is_discarded: bool

    def state(self) -> dict[str, Any]:
        return self._asdict() | {"best": asdict(self.best)}


def _reported_from(state: Mapping[str, Any] | None) -> _Reported | None:
    if state is None:
        return None
    best = _best_from(state["best"])
    return _Reported(best, state["weight"], state["reporters"], state["is_discarded"])


class _UpdateRanking:
    """The best mean in one direction. Of equal values, the earliest wins.

    Two values are comparable only if each has at least half the weight of the other. Otherwise
    the one with more weight wins, whichever came first.
    """

    def __init__(self, mode: str, max_groups: int) -> None:
        self._max_groups = max_groups
        self._sign = 1 if mode == MIN else -1
        self._leader: _Reported | None = None
        self._outweighed: Best | None = None
        """A former best with a better value. Retention keeps it, since no value has beaten it."""
        self._underweight: _Reported | None = None
        """The latest better value that lost for its weight."""
        self._displaced: dict[str, Best] = {}
        """The best value of each group of clients that lost to another group's, oldest first."""
        self._group_bests: dict[tuple[str, bool], Best] = {}
        """The best value since the leader's, by its clients and whether its weight is comparable."""
        self.unimproved = _Losses()

    @property
    def best(self) -> Best | None:
        return None if self._leader is None else self._leader.best

    @property
    def kept(self) -> list[Best]:
        found = (self.best, self._outweighed, *self._displaced.values())
        return [best for best in found if best is not None]

    def state(self) -> dict[str, Any]:
        return {
            "leader": self._leader and self._leader.state(),
            "outweighed": self._outweighed and asdict(self._outweighed),
            "underweight": self._underweight and self._underweight.state(),
            "displaced": [[group, asdict(best)] for group, best in self._displaced.items()],
            "groups": [[*group, asdict(best)] for group, best in self._group_bests.items()],
            "unimproved": asdict(self.unimproved),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self._leader = _reported_from(state["leader"])
        self._outweighed = state["outweighed"] and _best_from(state["outweighed"])
        self._underweight = _reported_from(state["underweight"])
        self._displaced = {group: _best_from(best) for group, best in state["displaced"]}
        self._group_bests = {
            (group, is_comparable): _best_from(best)
            for group, is_comparable, best in state["groups"]
        }
        self.unimproved = _Losses(**state["unimproved"])

    def add(self, candidate: _Reported) -> None:
        self._rank(candidate)
        self._note_progress(candidate)
        if len(self._group_bests) > self._max_groups:
            oldest = list(self._group_bests)[1]  # the first is the leader's
            del self._group_bests[oldest]

    def _note_progress(self, candidate: _Reported) -> None:
        """Compare a value with those of the same clients, or else with the leader's."""
        leader = self._leader
        assert leader is not None
        is_comparable = 2 * candidate.weight >= leader.weight
        group = (candidate.reporters, is_comparable)
        rival = self._group_bests.get(group)
        if candidate is leader:
            self._group_bests = {group: candidate.best}
            self.unimproved.clear()
        elif rival is not None and self._beats(candidate.best, rival):
            self._group_bests[group] = candidate.best
            self.unimproved.clear()
        elif not candidate.is_discarded:  # going back must let the series continue
            self._group_bests.setdefault(group, candidate.best)
            has_lost = is_comparable or rival is not None
            if has_lost and candidate.best.model != (rival or leader.best).model:
                self.unimproved.add(candidate.best.model)

    def _rank(self, candidate: _Reported) -> None:
        rival = self._displaced.get(candidate.reporters)
        if rival is not None and self._beats(candidate.best, rival):
            self._displaced[candidate.reporters] = candidate.best
        leader = self._leader
        if leader is None:
            self._lead(candidate)
        elif self._beats(candidate.best, leader.best):
            if 2 * candidate.weight < leader.weight:
                self._underweight = candidate
                return
            self._underweight = None
            self._lead(candidate)
            if candidate.reporters != leader.reporters:
                self._displace(leader)
        elif candidate.weight > 2 * leader.weight:
            self._underweight = leader
            if self._outweighed is None or self._beats(leader.best, self._outweighed):
                self._outweighed = leader.best
            self._lead(candidate)

    def doubts(self, metric: str) -> Iterator[str]:
        """Explain why another model may be better than ``best``."""
        leader = self._leader
        if leader is None:
            return
        if (light := self._underweight) is not None:
            yield (
                f"round {light.best.round} is not the best: its {metric!r} of "
                f"{light.best.value:.6g} covers a weight of {light.weight}, less than half of the "
                f"{leader.weight} behind {leader.best.value:.6g} in round {leader.best.round}"
            )
        if self._displaced:
            yield (
                f"the best {metric!r}, in round {leader.best.round}, comes from other clients "
                "than the values that it displaced, so retention also keeps "
                f"{_list_models(list(self._displaced.values()))}"
            )

    def _lead(self, candidate: _Reported) -> None:
        self._leader = candidate
        if self._displaced.get(candidate.reporters) == candidate.best:
            del self._displaced[candidate.reporters]
        if self._outweighed is not None and self._beats(candidate.best, self._outweighed):
            self._outweighed = None

    def _displace(self, former: _Reported) -> None:
        self._displaced.setdefault(former.reporters, former.best)
        if len(self._displaced) > MAX_DISPLACED:
            del self._displaced[next(iter(self._displaced))]

    def _beats(self, candidate: Best, other: Best) -> bool:
        return self._sign * candidate.value < self._sign * other.value


class _Evaluated(NamedTuple):
    """A model's mean over the sites that evaluated it, with their ``scores`` and total weight."""

    best: Best
    weight: int
    scores: Mapping[str, Score]


def _evaluated(frozen: ModelEvaluations, metric: str | None) -> _Evaluated | None:
    if metric is None or (summary := frozen.summary(metric)) is None:
        return None
    coverage = MemberCoverage(len(summary.values), len(frozen.members))
    best = Best(frozen.number + 1, summary.mean, frozen.model.key, coverage, evaluated=True)
    return _Evaluated(best, summary.weight, frozen.scores(metric))


class _EvaluationRanking:
    """The evaluated models that no other has beaten, in one direction.

    Two models are compared on their common sites, if those hold at least half of each one's weight.
    Of equal values, the earliest wins. The models that remain cannot be compared with each other,
    and the best is the one that was evaluated on the most data.
    """

    def __init__(self, mode: str) -> None:
        self._sign = 1 if mode == MIN else -1
        self._unbeaten: list[_Evaluated] = []
        self.unimproved = _Losses()

    @property
    def best(self) -> Best | None:
        if not self._unbeaten:
            return None
        return max(self._unbeaten, key=lambda model: model.weight).best

    @property
    def kept(self) -> list[Best]:
        return [model.best for model in self._unbeaten]

    def state(self) -> dict[str, Any]:
        # The sites' own scores stay in their records, which fewer people may be allowed to read.
        unbeaten = [asdict(best) for best in self.kept]
        return {"unbeaten": unbeaten, "unimproved": asdict(self.unimproved)}

    def restore(self, state: Mapping[str, Any], read: Callable[[Best], _Evaluated]) -> None:
        self._unbeaten = [read(_best_from(best)) for best in state["unbeaten"]]
        self.unimproved = _Losses(**state["unimproved"])

    def add(self, candidate: _Evaluated) -> None:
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
        self._unbeaten = remaining if has_lost else [*remaining, candidate]
        if has_won or self.best == candidate.best:
            self.unimproved.clear()
        elif has_lost:
            self.unimproved.add(candidate.best.model)

    def doubts(self, metric: str) -> Iterator[str]:
        """Explain why another model may be better than ``best``."""
        best = self.best
        others = [other for other in self.kept if other != best]
        if best is not None and others:
            yield (
                f"the {metric!r} of {best.model} cannot be compared with that of "
                f"{_list_models(others)}, because the sites that evaluated both hold less than "
                "half of an evaluation's weight. The model that was evaluated on the most data "
                "counts as the best, and retention keeps them all"
            )

    def _beats(self, candidate: _Evaluated, earlier: _Evaluated) -> bool | None:
        """Compare two models on their common sites. Return None if those hold too little weight."""
        common = candidate.scores.keys() & earlier.scores.keys()
        shared = []
        for model in (candidate, earlier):
            scores = [model.scores[name] for name in common]
            if 2 * sum(score.weight for score in scores) < model.weight:
                return None
            shared.append(scores)
        # Rounded like the published means, so that values that are shown as equal are equal.
        new, old = (float(weighted_mean(scores)) for scores in shared)
        return self._sign * new < self._sign * old


def _list_models(models: list[Best]) -> str:
    """Name the latest few models, so that a warning fits in a status."""
    latest = ", ".join(best.model for best in models[-3:])
    return latest if len(models) <= 3 else f"{len(models)} models, the latest being {latest}"


class BestTracker:
    """Finds the best model, and those that could not be ruled out.

    ``was_skipped`` determines whether a round without a manifest failed. If it did not, its
    manifest was deleted, and the next round's metrics count only if its manifest names its base.
    Only the models for which ``exists`` holds are ranked.
    """

    def __init__(
        self,
        series: SeriesSpec,
        was_skipped: Callable[[int], bool] = lambda _number: True,
        exists: Callable[[str], bool] = lambda _key: True,
        limits: HistoryLimits = DEFAULT_LIMITS,
    ) -> None:
        self._series = series
        self._was_skipped = was_skipped
        self._exists = exists
        self.deleted: list[Best] = []
        """The best values whose models do not exist."""
        self._previous: int | None = None
        self._reported: list[str] = []
        """Some of the names that rounds have reported, with ``spec.best.metric`` first."""
        goal = series.best
        mode = MIN if goal is None else goal.mode
        usual = None if goal is None else usual_mode(goal.metric)
        self._suggested_mode = None if usual == mode else usual
        modes = [mode] if self._suggested_mode is None else [mode, self._suggested_mode]
        self._sign = 1 if mode == MIN else -1
        self._by_updates = [_UpdateRanking(mode, limits.max_groups) for mode in modes]
        self._by_evaluations = [_EvaluationRanking(mode) for mode in modes]
        self._awaits_evaluation = publishes_evaluations(series)
        self.is_evaluated = False
        """Whether an evaluation has had the metric, so that updates no longer count."""

    def state(self) -> dict[str, Any]:
        """Return what ``restore`` needs, as JSON values."""
        return {
            "previous": self._previous,
            "reported": self._reported,
            "awaits_evaluation": self._awaits_evaluation,
            "is_evaluated": self.is_evaluated,
            "deleted": [asdict(best) for best in self.deleted],
            "rankings": [ranking.state() for ranking in self._rankings],
        }

    def restore(
        self, state: Mapping[str, Any], read_frozen: Callable[[int], ModelEvaluations | None]
    ) -> None:
        """Continue from a ``state``. Raises ValueError if a model's evaluations contradict it."""

        def read(best: Best) -> _Evaluated:
            frozen = read_frozen(best.round - 1)
            found = None if frozen is None else _evaluated(frozen, self._series.best_metric)
            if found is None or found.best != best:
                raise ValueError(f"the evaluations of {best.model} have changed")
            return found

        self._previous = state["previous"]
        self._reported = state["reported"]
        self._awaits_evaluation = state["awaits_evaluation"]
        self.is_evaluated = state["is_evaluated"]
        self.deleted = [_best_from(best) for best in state["deleted"]]
        for index, ranking in enumerate(self._rankings):
            if isinstance(ranking, _EvaluationRanking):
                ranking.restore(state["rankings"][index], read)
            else:
                ranking.restore(state["rankings"][index])

    def copy(self) -> "BestTracker":
        """Return a tracker on which a value can be tried without affecting this one."""
        other = copy.copy(self)
        other._by_updates = copy.deepcopy(self._by_updates)
        other._by_evaluations = copy.deepcopy(self._by_evaluations)
        return other

    @property
    def _rankings(self) -> Sequence[_UpdateRanking | _EvaluationRanking]:
        return self._by_evaluations if self.is_evaluated else self._by_updates

    @property
    def best(self) -> Best | None:
        """The best round so far."""
        return self._rankings[0].best

    @property
    def winners(self) -> list[str]:
        """The key of the best model, and that of the other extreme if the mode is in doubt."""
        return [ranking.best.model for ranking in self._rankings if ranking.best is not None]

    @property
    def kept(self) -> list[Best]:
        """The values of the ``models``."""
        return [best for ranking in self._rankings for best in ranking.kept]

    @property
    def unimproved(self) -> int:
        """The number of models that have lost a comparison since the last improvement."""
        if self._awaits_evaluation:  # the first one may yet replace the ranking by updates
            return 0
        if self._suggested_mode is not None:  # what looks like a decline is probably progress
            return 0
        return self._rankings[0].unimproved.count

    @property
    def models(self) -> frozenset[str]:
        """The keys of the best model and of those that the user may have meant instead."""
        return frozenset(best.model for best in self.kept)

    def add(self, number: int, manifest: Manifest) -> None:
        """Consider the next successful round."""
        goal = self._series.best
        if goal is not None and not self._series.evaluators:
            self._note_names(goal.metric, manifest.metric_means)
            self.add_metrics(number, manifest, self._described_model(number, manifest))
        self._previous = number

    def add_metrics(self, number: int, manifest: Manifest, model: str | None) -> None:
        """Rank ``model`` by the metrics of a round that started from it, even a discarded round."""
        if self._series.evaluators:
            return
        metric = self._series.best_metric
        means = manifest.metric_means
        if model is None or metric is None or metric not in means:
            return
        self._note_names(metric, means)
        if self.is_evaluated:
            return
        coverage = member_coverage(manifest).get(metric)
        reported = _Reported(
            Best(number, means[metric], model, coverage),
            manifest.metric_weight(metric),
            self._reporters(number, manifest, metric),
            self._series.restarts.drops(number),
        )
        if not self._exists(model):
            self._note_deleted(reported.best)
            return
        for ranking in self._by_updates:
            ranking.add(reported)

    def add_evaluations(self, frozen: ModelEvaluations) -> None:
        """Consider the frozen evaluations of the next model."""
        self._awaits_evaluation = False
        if (goal := self._series.best) is None:
            return
        self._note_names(goal.metric, frozen.metric_names)
        evaluated = _evaluated(frozen, goal.metric)
        if evaluated is None:
            return
        if not self.is_evaluated:
            self.is_evaluated = True
            self.deleted = []
        if not self._exists(frozen.model.key):
            self._note_deleted(evaluated.best)
            return
        for ranking in self._by_evaluations:
            ranking.add(evaluated)

    def _note_deleted(self, value: Best) -> None:
        ordered = sorted([*self.deleted, value], key=lambda best: self._sign * best.value)
        self.deleted = ordered[:MAX_DELETED]

    def _reporters(self, number: int, manifest: Manifest, metric: str) -> str:
        """Identify the clients behind a mean, which a manifest does not name.

        If only some participants reported, their number and weight stand in for their names.
        """
        prefix = self._series.updates_location(number)[1]
        members = set(manifest.members)
        # The metrics of a stale update describe an earlier model, and are not in the mean.
        stale = {update.key for update in manifest.contributions if update.staleness}
        keys = [update.key for update in manifest.participants if update.key not in stale]
        names = frozenset(client_of(key, manifest.prefix_of(key, prefix), members) for key in keys)
        reports = manifest.document["metrics"][metric]["count"]
        weight = manifest.metric_weight(metric) if reports < len(keys) else None
        identity = json.dumps([sorted(names), reports, weight])
        return hashlib.sha256(identity.encode()).hexdigest()[:16]

    def _note_names(self, metric: str, reported: Iterable[str]) -> None:
        names = sorted({*self._reported, *reported}, key=lambda name: (name != metric, name))
        self._reported = names[:MAX_ROUND_METRICS]

    def warnings(self, lost: Best | None = None) -> Iterator[ModelWarning]:
        """Yield the reasons why ``best`` may not be the model that the user expects.

        ``lost`` is the value that would be the best if its model existed.
        """
        goal = self._series.best
        if goal is None:
            return
        if lost is not None:
            yield ModelWarning(
                WarningCode.BEST_UNAVAILABLE,
                f"{lost.model} had the best {goal.metric!r} but no longer exists, so only the "
                "remaining models are ranked: restore it, or use the best of those",
            )
        if self._suggested_mode is not None:
            worst, better = ("lowest", "higher") if goal.mode == MIN else ("highest", "lower")
            patience = "" if goal.patience is None else ", and spec.best.patience has no effect"
            yield ModelWarning(
                WarningCode.BEST_DIRECTION,
                f"spec.best.mode is {goal.mode}, so the best model has the {worst} "
                f"{goal.metric!r}, but {better} is usually better: set spec.best.mode to "
                f"{self._suggested_mode}. Until then, retention keeps the models of both extremes"
                f"{patience}",
            )
        if doubts := list(self._rankings[0].doubts(goal.metric)):
            yield ModelWarning(
                WarningCode.PARTIAL_METRICS,
                f"{'; '.join(doubts)}. Check for clients that were late, or whose metric was "
                "missing or not finite",
            )
        has_reports = self._previous is not None and not self._awaits_evaluation
        if has_reports and goal.metric not in self._reported:
            needs = (
                "Rounds with noise also need spec.template.updates.metrics: Always"
                if self._series.secure is None
                else "With secure aggregation, sites report only if they pass --share-metrics "
                "to join, or share_metrics=True in a script"
            )
            source = "evaluator" if self._series.evaluators else "round"
            yield ModelWarning(
                WarningCode.BEST_UNAVAILABLE,
                f"no {source} has reported the metric {goal.metric!r}, so there is no best model "
                "and retention deletes no model: report it from the clients or correct "
                f"spec.best.metric. {needs}. "
                f"Reported metrics: {', '.join(map(repr, self._reported)) or 'none'}",
            )

    def _described_model(self, number: int, manifest: Manifest) -> str | None:
        """Return the key of the model that the round's clients started from, if it is known."""
        if manifest.base is not None:
            return manifest.base.key
        series = self._series
        previous = self._previous
        between = range(series.first_round if previous is None else previous + 1, number)
        if not all(map(self._was_skipped, between)):
            return None
        return series.initial_model if previous is None else series.output_key(previous)
