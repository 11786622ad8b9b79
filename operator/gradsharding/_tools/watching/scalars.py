"""Turn a series report into the scalars that experiment trackers take. No I/O."""

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import replace
from sys import intern
from typing import NamedTuple, Protocol

from gradsharding._shared.documents.site_values import NORM, SECONDS
from gradsharding._tools.reports.evaluations import EvaluationSummary
from gradsharding._tools.reports.report import RoundSummary, SeriesReport
from gradsharding.errors import GradsShardingError

# MLflow rejects "@", and its file store cannot hold both "a" and "a/b".
_ESCAPES = str.maketrans({"@": " at ", "/": " - "})
_REJECTED = re.compile(r"[^\w.: -]")
_LIKE_AN_ESCAPE = re.compile(r" (at|-)[ @/]")
_MEASURED = {SECONDS: "round/site seconds", NORM: "round/site norm"}
_MAX_SITES = 100
"""A larger round exports only its means, because a tracker draws a chart for each tag."""


ScalarId = tuple[str, int, int]


class Scalar(NamedTuple):
    """One value of a curve. ``step`` is a round, and ``milliseconds`` a Unix time."""

    tag: str
    step: int
    milliseconds: int
    value: float

    @property
    def identity(self) -> ScalarId:
        """What a restart recognizes it by. The time tells a rerun of a deleted round apart."""
        return self.tag, self.step, self.milliseconds


class ExportFailed(GradsShardingError):
    """A tracker cannot be read or written."""


class Export(Protocol):
    """An experiment tracker."""

    def write(self, scalars: Sequence[Scalar], state: str) -> None:
        """Add scalars, and set the report's ``state``. Raises ExportFailed.

        The first call, and the one after a failure, gets all scalars and skips those that the
        tracker has. The others get only new ones.
        """
        ...


def choose_run[Run](runs: Mapping[Run, Set[ScalarId]], scalars: Sequence[Scalar]) -> Run | None:
    """Return the run that a series continues, given what each holds, or None if it needs a new one.

    Names and keys do not identify a series: two stores can have the same ones, and a series can be
    deleted and started again. The times of its values do.
    """
    continued = [run for run, held in runs.items() if any(own.identity in held for own in scalars)]
    empty = [run for run, held in runs.items() if not held]
    return next(iter(continued + empty), None)


def new_scalars(report: SeriesReport, before: SeriesReport | None) -> list[Scalar]:
    """List the scalars that an earlier report lacks, without converting what has not changed."""
    if before is None:
        return list(scalars_of(report))
    known = set(scalars_of(_changed(before, report)))
    return [scalar for scalar in scalars_of(_changed(report, before)) if scalar not in known]


def _changed(report: SeriesReport, other: SeriesReport) -> SeriesReport:
    return replace(
        report,
        rounds=_differing(report.rounds, other.rounds),
        evaluations=_differing(report.evaluations, other.evaluations),
    )


def _differing[Summary: (RoundSummary, EvaluationSummary)](
    own: Sequence[Summary], others: Sequence[Summary]
) -> tuple[Summary, ...]:
    by_round = {other.round: other for other in others}
    pairs = ((summary, by_round.get(summary.round)) for summary in own)
    return tuple(summary for summary, other in pairs if summary is not other and summary != other)


def scalars_of(report: SeriesReport) -> Iterator[Scalar]:
    """Yield the values that can no longer change: those of successful rounds and frozen evaluations."""
    for summary in report.rounds:
        if summary.state == "Succeeded":
            values = {f"training/{_tag_part(name)}": x for name, x in summary.metrics.items()}
            if summary.used <= _MAX_SITES:
                values |= _site_values(summary)
            values["round/updates"] = summary.used
            if summary.discarded:
                # Trackers cannot take back the round's other values, so this one marks them.
                values["round/discarded"] = 1
            if summary.seconds is not None:
                values["round/seconds"] = summary.seconds
            ended = round((summary.ended or 0) * 1000)
            yield from (Scalar(tag, summary.round, ended, value) for tag, value in values.items())
    for model in report.evaluations:
        if model.frozen_at is None:
            continue
        for name, metric in model.metrics.items():
            extreme = "furthest" if metric.mode is None else "worst"
            values = {"mean": metric.mean, extreme: metric.sites[metric.worst]}
            values |= {f"sites/{site}": value for site, value in metric.sites.items()}
            for suffix, value in values.items():
                tag = intern(f"evaluation/{_tag_part(name)}/{suffix}")
                yield Scalar(tag, model.round, round(model.frozen_at * 1000), value)


def _site_values(summary: RoundSummary) -> dict[str, float]:
    values: dict[str, float] = {}
    for name, metric in summary.sites.items():
        # Not under training/NAME, which MLflow's file store already has as a file.
        folder = _MEASURED.get(name) or f"sites/{_tag_part(name)}"
        values |= {intern(f"{folder}/{site}"): value for site, value in metric.sites.items()}
    return values


def _tag_part(name: str) -> str:
    """Spell a metric's name for MLflow. A digest keeps names distinct that would become equal."""
    spelled, replacements = _REJECTED.subn("_", name.translate(_ESCAPES))
    if replacements or _LIKE_AN_ESCAPE.search(name):
        return f"{spelled} {hashlib.sha256(name.encode()).hexdigest()[:6]}"
    return spelled
