"""Track the best model of a series, and explain why another one may be better.

A round's metrics describe the model that its clients started from, not the round's own output.
Once a frozen evaluation has the metric, only evaluations name the best model: they are measured on
other data, so neither their values nor their weights compare with those of updates. In a series
with evaluators, updates never name it. They still protect a former best that no evaluation scored.

Pure, apart from its callbacks. ``updates`` and ``evaluations`` compare the values.
"""

import copy
import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from gradsharding._coordinator.evaluation.frozen import publishes_evaluations
from gradsharding._coordinator.planning.inputs.metrics import MAX_ROUND_METRICS, member_coverage
from gradsharding._coordinator.series.history_limits import DEFAULT_LIMITS, HistoryLimits
from gradsharding._coordinator.series.ranking.evaluations import (
    Evaluated,
    EvaluationRanking,
    evaluated_from,
)
from gradsharding._coordinator.series.ranking.updates import Reported, UpdateRanking
from gradsharding._coordinator.series.ranking.value import Best, best_from, list_models
from gradsharding._shared.documents.evaluation import ModelEvaluations
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.text import abbreviate
from gradsharding.api.series import MAX, MIN, SeriesSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.names import client_of

MAX_DELETED = 8
"""The best of the deleted models, which are remembered to notice when one is restored."""

UNSCORED_WINDOW = 20
"""An unscored model is reported until this many later ones have been scored in a row."""

_USUAL_MODES = {
    MIN: "loss|err|error|perplexity|ppl|nll|mse|rmse|mae|mape|wer|cer|fid|hd|hausdorff|assd|brier",
    MAX: (
        "acc|accuracy|top1|top5|auc|auroc|auprc|f1|precision|recall|dice|iou|miou|map|bleu|rouge"
        "|rougel|reward|r2|psnr|ssim|ndcg|mrr|dsc|nsd|c_index|sensitivity|specificity"
    ),
}
_REVERSING = "neg|negative|minus|inv|inverse|free|drop|gap|gain|reduction|improvement|std"
"""scikit-learn's neg_log_loss is a score, but a negative_log_likelihood_loss is not."""


def usual_mode(metric: str) -> str | None:
    """Return the mode that the words of a metric's name suggest, if any."""
    words = re.sub("(?<=[a-z]{2})(?=[A-Z])", "_", metric).lower()
    if _find_word(_REVERSING, words):
        return None
    loss = _find_word(_USUAL_MODES[MIN], words)
    if loss is None:
        return MAX if _find_word(_USUAL_MODES[MAX], words) else None
    # dice_loss and top1_error are losses, but error_detection_f1 is not.
    return None if _find_word(_USUAL_MODES[MAX], words[loss.end() :]) else MIN


def _find_word(pattern: str, words: str) -> re.Match[str] | None:
    return re.search(f"(?<![a-z])({pattern})(?![a-z])", words)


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
        self.unscored: list[int] = []
        """The latest models that no evaluation has ranked, any of which may be the best."""
        self._previous: int | None = None
        self._reported: list[str] = []
        """Some of the names that rounds have reported, with ``spec.best.metric`` first."""
        goal = series.best
        mode = MIN if goal is None else goal.mode
        usual = None if goal is None else usual_mode(goal.metric)
        self._suggested_mode = None if usual == mode else usual
        modes = [mode] if self._suggested_mode is None else [mode, self._suggested_mode]
        self._sign = 1 if mode == MIN else -1
        self._by_updates = [UpdateRanking(mode, limits.max_groups) for mode in modes]
        self._by_evaluations = [EvaluationRanking(mode) for mode in modes]
        self._awaits_evaluation = publishes_evaluations(series)
        self._first_evaluated: int | None = None
        """The first model with an evaluation that has the metric."""
        self._scored_in_a_row: int | None = None
        """The models since the last one that no evaluator scored, or None if there is none."""

    @property
    def is_evaluated(self) -> bool:
        """Whether evaluations name the best model, and updates do not."""
        return self._first_evaluated is not None or bool(self._series.evaluators)

    def state(self) -> dict[str, Any]:
        """Return what ``restore`` needs, as JSON values."""
        return {
            "previous": self._previous,
            "reported": self._reported,
            "awaits_evaluation": self._awaits_evaluation,
            "first_evaluated": self._first_evaluated,
            "scored_in_a_row": self._scored_in_a_row,
            "unscored": self.unscored,
            "deleted": [asdict(best) for best in self.deleted],
            "rankings": [ranking.state() for ranking in self._by_updates],
            "by_evaluations": [ranking.state() for ranking in self._by_evaluations],
        }

    def restore(
        self, state: Mapping[str, Any], read_frozen: Callable[[int], ModelEvaluations | None]
    ) -> None:
        """Continue from a ``state``. Raises ValueError if a model's evaluations contradict it."""

        def read(best: Best) -> Evaluated:
            frozen = read_frozen(best.round - 1)
            found = None if frozen is None else evaluated_from(frozen, self._series.best_metric)
            if found is None or found.best != best:
                raise ValueError(f"the evaluations of {best.model} have changed")
            return found

        self._previous = state["previous"]
        self._reported = state["reported"]
        self._awaits_evaluation = state["awaits_evaluation"]
        self._first_evaluated = state.get("first_evaluated")
        self._scored_in_a_row = state.get("scored_in_a_row")
        self.unscored = list(state.get("unscored", ()))
        self.deleted = [best_from(best) for best in state["deleted"]]
        for index, by_updates in enumerate(self._by_updates):
            by_updates.restore(state["rankings"][index])
        if self._first_evaluated is not None:
            for index, by_evaluations in enumerate(self._by_evaluations):
                by_evaluations.restore(state["by_evaluations"][index], read)

    def copy(self) -> BestTracker:
        """Return a tracker on which a value can be tried without affecting this one."""
        other = copy.copy(self)
        other._by_updates = copy.deepcopy(self._by_updates)
        other._by_evaluations = copy.deepcopy(self._by_evaluations)
        return other

    @property
    def _rankings(self) -> Sequence[UpdateRanking | EvaluationRanking]:
        return self._by_evaluations if self.is_evaluated else self._by_updates

    @property
    def best(self) -> Best | None:
        """The best round so far."""
        return self._rankings[0].best

    @property
    def winners(self) -> list[str]:
        """The keys of the models that need a successor if they are deleted."""
        leaders = [ranking.best for ranking in self._rankings]
        return [best.model for best in (*leaders, *self._never_evaluated()) if best is not None]

    @property
    def kept(self) -> list[Best]:
        """The values of the ``models``."""
        ranked = [best for ranking in self._rankings for best in ranking.kept]
        return ranked + self._never_evaluated()

    def _never_evaluated(self) -> list[Best]:
        """List the models from before the first evaluation that no later update has beaten."""
        if self._first_evaluated is None:
            return []
        found = {}
        for ranking in self._by_updates:
            for best in ranking.leaders:
                number = self._series.model_number(best.model)
                # Retention never deletes the initial model.
                if (
                    number is not None
                    and self._series.first_round <= number < self._first_evaluated
                ):
                    found[best.model] = best
        return list(found.values())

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
        if goal is not None:
            if not self._series.evaluators:
                self._note_names(goal.metric, manifest.metric_means)
            self.add_metrics(number, manifest, self._described_model(number, manifest))
        self._previous = number

    def add_metrics(self, number: int, manifest: Manifest, model: str | None) -> None:
        """Rank ``model`` by the metrics of a round that started from it, even a discarded round."""
        metric = self._series.best_metric
        means = manifest.metric_means
        if model is None or metric is None or metric not in means:
            return
        if not self._series.evaluators:
            self._note_names(metric, means)
        coverage = member_coverage(manifest).get(metric)
        reported = Reported(
            Best(number, means[metric], model, coverage),
            manifest.metric_weight(metric),
            self._reporters(number, manifest, metric),
            self._series.restarts.drops(number),
        )
        if not self._exists(model):
            if not self.is_evaluated:
                self._note_deleted(reported.best)
            return
        for ranking in self._by_updates:
            ranking.add(reported)

    def add_evaluations(self, frozen: ModelEvaluations) -> None:
        """Consider the frozen evaluations of the next model."""
        self._awaits_evaluation = False
        if not frozen.sites:
            self._scored_in_a_row = 0
        elif self._scored_in_a_row is not None:
            self._scored_in_a_row += 1
        if (goal := self._series.best) is None:
            return
        self._note_names(goal.metric, frozen.metric_names)
        evaluated = evaluated_from(frozen, goal.metric)
        if evaluated is None:
            self._note_unscored(frozen.number)
            return
        if self._first_evaluated is None:
            self._first_evaluated = frozen.number
            self.deleted = []
        if not self._exists(frozen.model.key):
            self._note_deleted(evaluated.best)
            for ranking in self._by_evaluations:
                ranking.follow_test_sets(evaluated)
            return
        for ranking in self._by_evaluations:
            ranking.add(evaluated)

    def _note_unscored(self, number: int) -> None:
        retention = self._series.retention
        if self.is_evaluated and retention is not None and retention.rounds is not None:
            # Up to half of them belong to rounds that have not expired yet.
            self.unscored = [*self.unscored, number][-2 * retention.rounds :]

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
        yield from self._unscored_warnings()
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
        if doubts := self._doubts(goal.metric):
            yield ModelWarning(WarningCode.PARTIAL_METRICS, ". Also, ".join(doubts))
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

    def _unscored_warnings(self) -> Iterator[ModelWarning]:
        scored = self._scored_in_a_row
        if not self._series.evaluators or scored is None or scored >= UNSCORED_WINDOW:
            return
        assert self._series.evaluation is not None
        consequence = "" if self._series.best is None else ", so they cannot become the best"
        # It has no count, because every change of the message is printed and causes an Event.
        yield ModelWarning(
            WarningCode.MODELS_UNSCORED,
            f"some of the last {UNSCORED_WINDOW} models have no valid score from an evaluator"
            f"{consequence}. Check that the evaluators are running. If they are slower than the "
            "rounds, score fewer examples, or raise spec.evaluation.deadlineSeconds from "
            f"{self._series.evaluation.deadline_seconds}",
        )

    def _doubts(self, metric: str) -> list[str]:
        doubts = list(self._by_evaluations[0].describe_failures(metric))
        if incomparable := list(self._rankings[0].doubts(metric)):
            doubts.append(
                f"{'; '.join(incomparable)}. Check for clients that were late, or whose metric was "
                "missing or not finite"
            )
        if runners_up := self._by_evaluations[0].runners_up:
            named = abbreviate([best.model for best in runners_up], 3)
            doubts.append(
                f"retention spares {named}, whose {metric!r} lost only to scores on another number "
                "of examples. To be sure of the best model, score it and those on one test set"
            )
        if former := self._never_evaluated():
            doubts.append(
                f"retention spares {list_models(former)}, because no round has reported a better "
                f"{metric!r} since, and evaluations began only with model {self._first_evaluated}. "
                "Compare it with the best model yourself"
            )
        return doubts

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
