"""Read and summarize the sites' evaluations for a report."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from sys import intern
from typing import Any

from gradsharding._coordinator.evaluation.frozen import with_current_members, with_late_scores
from gradsharding._coordinator.series.ranking.best import usual_mode
from gradsharding._shared.documents.evaluation import (
    Evaluation,
    ModelEvaluations,
    read_record,
    with_arrivals,
)
from gradsharding._shared.store import Bucket
from gradsharding.api.series import MAX, MIN, SeriesSpec

OF_SITES = " (sites)"
"""Ends the name of the trainers' scores if evaluators report the same metric on their own data."""


@dataclass(frozen=True, slots=True)
class SiteMetric:
    """One metric of a model or a round, across the sites that reported it.

    Attributes:
        mean: The mean, weighted by the sites' `num_examples`. A round's metrics have the weights
            of its updates, and its `(seconds)` and `(norm)` are not weighted.
        worst: The site with the worst value or, without a `mode`, the one furthest from the mean.
        sites: The value of each site, by member.
        mode: `Max` if higher is better and `Min` if lower is, according to `spec.best` or else
            to the metric's name. None if neither says.
    """

    mean: float
    worst: str
    sites: Mapping[str, float]
    mode: str | None = None


@dataclass(frozen=True, slots=True)
class EvaluationSummary:
    """The sites' evaluations of one model.

    Attributes:
        round: The round that produced the model. The initial model has `firstRound - 1`.
        model: The model's key.
        frozen_at: When the results became final in Unix seconds, or None while more may arrive.
        metrics: The results, by metric. If both evaluators and trainers report `loss`, the
            trainers' scores are `loss (sites)`.
        members: The members that were asked to evaluate the model.
        missing: The members that have sent no evaluation.
        invalid: What is wrong with each unusable evaluation, by member.
        discarded: Whether the model no longer counts because of `spec.discardedRounds`.
        examples: The number of examples behind the scores of each member that gave it.
        not_finite: The scores that `metrics` leaves out, as `inf`, `-inf` or `nan`, by metric and
            member.
        ranked: If trainers have scored beside evaluators, the evaluators' own mean of
            `spec.best.metric`, which ranks the model.
    """

    round: int
    model: str
    frozen_at: float | None
    metrics: Mapping[str, SiteMetric] = field(default_factory=dict)
    members: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    invalid: Mapping[str, str] = field(default_factory=dict)
    discarded: bool = False
    examples: Mapping[str, int] = field(default_factory=dict)
    not_finite: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    ranked: float | None = None


class StoredEvaluations:
    """Reads the evaluations of a series' models. A frozen record is read only once."""

    def __init__(self, series: SeriesSpec, bucket: Bucket | None) -> None:
        self._series = series
        self._bucket = bucket
        self._etags: dict[int, str | None] = {}
        self._due = [] if series.initial_model is None else [series.first_round - 1]
        """The models that the next call reads: the new ones, and the newest of the known ones."""
        self._open: dict[int, dict[tuple[str, str], Evaluation | str]] = {}
        """The sites' objects of each open record, with the record that was read longest ago first."""
        self._summaries: dict[int, EvaluationSummary] = {}
        self._frozen: set[int] = set()
        self._evaluators_metrics: set[str] = set()
        self._trainers_metrics: set[str] = set()
        """Those that they have reported beside evaluators."""

    @property
    def summaries(self) -> tuple[EvaluationSummary, ...]:
        """What has been read, in the order of the models."""
        summaries = tuple(self._summaries[number] for number in sorted(self._summaries))
        # Decided over all models, because an evaluator may skip some.
        unshared = self._trainers_metrics - self._evaluators_metrics
        if not unshared:
            return summaries
        names = {name + OF_SITES: name for name in unshared}
        return tuple(_renamed(summary, names) for summary in summaries)

    def add(self, number: int, etag: str | None) -> None:
        """Register the model of the next successful round."""
        self._etags[number] = etag
        self._due.append(number)

    def read(self, map_all: Callable[..., Iterable[Any]]) -> None:
        """Read what may have changed. ``map_all`` may use threads. Raises StoreError."""
        if self._series.evaluation is None:
            return
        list(map_all(self._read, [number for number in self._due if number not in self._frozen]))
        # Older records that are still open take turns, however many a stopped runner left.
        for number in [number for number in self._open if number not in self._due]:
            self._read(number)
            if number in self._open:
                break
        remaining = [number for number in self._due if not self._series.restarts.drops(number)]
        self._due = remaining[-2:]

    def _read(self, number: int) -> None:
        series = self._series
        bucket = self._bucket
        known = self._open.get(number, {})
        if series.pointer is None or bucket is None:
            return
        found = read_record(bucket, series.pointer.key, number)
        # After a round was run again, the record may describe its former output.
        if found is not None and self._etags.get(number) not in (None, found.model.etag):
            found = None
        if found is not None and found.frozen is None:
            found = with_current_members(series, found)
            found = with_arrivals(
                bucket, series.pointer.key, found, known, best_metric=series.best_metric
            )
        elif found is not None:
            found = with_late_scores(series, bucket, found)
        self._open.pop(number, None)
        if found is None:
            self._summaries.pop(number, None)
            return
        self._summaries[number] = summarize(series, found)
        if found.unranked:
            self._evaluators_metrics.update(found.ranked().metric_names)
            self._trainers_metrics.update(_of_trainers(found).metric_names)
        if found.frozen is None:
            self._open[number] = known
        else:
            self._frozen.add(number)


def summarize(series: SeriesSpec, found: ModelEvaluations) -> EvaluationSummary:
    """Compute the mean and the worst site of each metric, apart for trainers beside evaluators."""
    metrics = {}
    not_finite = {}
    for group, suffix in ((found.ranked(), ""), (_of_trainers(found), OF_SITES)):
        for name in group.metric_names:
            label = name + suffix
            if summary := group.summary(name):
                metrics[label] = site_metric(summary.values, summary.mean, mode_of(series, name))
            if others := group.not_finite(name):
                not_finite[label] = {site: str(value) for site, value in sorted(others.items())}
    ranked = found.ranked().summary(series.best.metric) if found.unranked and series.best else None
    sizes = {intern(site): scores.num_examples for site, scores in sorted(found.sites.items())}
    return EvaluationSummary(
        round=found.number,
        model=found.model.key,
        frozen_at=found.frozen,
        metrics=metrics,
        members=found.members,
        missing=found.missing,
        invalid=found.faults,
        discarded=series.restarts.drops(found.number),
        examples={site: size for site, size in sizes.items() if size},
        not_finite=not_finite,
        ranked=None if ranked is None else ranked.mean,
    )


def _of_trainers(found: ModelEvaluations) -> ModelEvaluations:
    """Keep only the scores of the members that score beside evaluators."""
    sites = {name: found.sites[name] for name in found.unranked if name in found.sites}
    return replace(found, sites=sites)


def _renamed(summary: EvaluationSummary, names: Mapping[str, str]) -> EvaluationSummary:
    return replace(
        summary,
        metrics={names.get(name, name): metric for name, metric in summary.metrics.items()},
        not_finite={names.get(name, name): sites for name, sites in summary.not_finite.items()},
    )


def shortfall(value: float, reference: float, mode: str | None) -> float:
    """Return by how much a value is worse than a reference. Halved, so that it cannot overflow."""
    above = value / 2 - reference / 2
    if mode == MIN:
        return above
    if mode == MAX:
        return -above
    return abs(above)


def mode_of(series: SeriesSpec, name: str) -> str | None:
    """Return the mode of a metric according to ``spec.best``, or else to its name."""
    goal = series.best
    return goal.mode if goal is not None and goal.metric == name else usual_mode(name)


def site_metric(values: Mapping[str, float], mean: float, mode: str | None) -> SiteMetric:
    """Find the worst of some sites' values."""
    # Each record has its own copies of the names, which would take most of the memory.
    sites = {intern(name): value for name, value in sorted(values.items())}
    worst = max(sites, key=lambda name: shortfall(sites[name], mean if mode is None else 0, mode))
    return SiteMetric(mean, worst, sites, mode)
