"""Bound the client metrics that a plan stores, and compute their means."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._shared.documents.manifest import Manifest
from gradsharding.formats.metadata.metrics import MAX_METRICS

MAX_ROUND_METRICS = 2 * MAX_METRICS
"""Maximum distinct names per round: whatever one client reports, the others keep a full set."""

_SCALE = 1074
"""Every finite float is a whole multiple of 2 ** -_SCALE."""


def with_bounded_metrics(
    participants: Sequence[Participant],
    limit: int = MAX_ROUND_METRICS,
    best_metric: str | None = None,
) -> tuple[Participant, ...]:
    """Keep ``limit`` names: ``best_metric``, then those that most participants report.

    Ties are resolved by taking one name from each participant in turn.
    """
    counts = Counter(name for participant in participants for name, _ in participant.metrics)
    if len(counts) <= limit:
        return tuple(participants)
    turns: dict[str, int] = {}
    for participant in participants:
        for turn, (name, _) in enumerate(participant.metrics):
            turns[name] = min(turn, turns.get(name, turn))
    names = sorted(counts, key=lambda name: (name != best_metric, -counts[name], turns[name], name))
    kept = set(names[:limit])
    return tuple(
        replace(participant, metrics=tuple(row for row in participant.metrics if row[0] in kept))
        for participant in participants
    )


def mean_metrics(participants: Iterable[Participant]) -> dict[str, dict[str, Any]]:
    """Return each metric's weighted ``mean`` over the ``count`` participants that report it.

    ``weight`` is the amount of data behind the mean: their total weight before any cap.
    The sum is an exact integer, so it cannot overflow and the mean is rounded once.
    Stale updates are left out, because their metrics describe an earlier model than the base.
    """
    reports: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
    covered: Counter[str] = Counter()
    for participant in participants:
        for name, value in () if participant.staleness else participant.metrics:
            covered[name] += participant.own_weight or participant.weight
            numerator, denominator = value.as_integer_ratio()
            reports[name].append((participant.weight, (numerator << _SCALE) // denominator))
    return {
        name: {
            "mean": sum(weight * value for weight, value in rows)
            / (sum(weight for weight, _ in rows) << _SCALE),
            "count": len(rows),
            "weight": covered[name],
        }
        for name, rows in sorted(reports.items())
    }


@dataclass(frozen=True, slots=True)
class MemberCoverage:
    """A mean metric includes the values of ``count`` of the round's ``members``."""

    count: int
    members: int

    def __str__(self) -> str:
        return f"{self.count} of {self.members} member{'' if self.members == 1 else 's'}"


def member_coverage(manifest: Manifest) -> dict[str, MemberCoverage]:
    """Return the coverage of each metric of a round. Empty if the round has no members."""
    members = len(manifest.members)
    rows = manifest.document.get("metrics", {}) if members else {}
    return {name: MemberCoverage(row["count"], members) for name, row in rows.items()}


def coverage_field(coverage: Mapping[str, MemberCoverage]) -> dict[str, Any]:
    """Return the JSON field for the coverage of some metrics, or nothing without members."""
    rows = {name: asdict(covered) for name, covered in coverage.items()}
    return {"member_coverage": rows} if rows else {}


def format_metrics(
    metrics: Mapping[str, float],
    shares: Mapping[str, float],
    members: Mapping[str, MemberCoverage],
) -> str:
    """Format metrics for display, such as ``accuracy 0.9, loss 0.31 (40% of the weight)``."""
    return ", ".join(
        f"{name} {value:.6g}{format_coverage(members.get(name), shares.get(name))}"
        for name, value in sorted(metrics.items())
    )


def format_coverage(members: MemberCoverage | None, share: float | None = None) -> str:
    """Format what is known as a suffix, such as `` (2 of 3 members, 40% of the weight)``."""
    notes = [] if members is None else [str(members)]
    if share is not None:
        notes.append(f"{format_share(share)} of the weight")
    return f" ({', '.join(notes)})" if notes else ""


def format_share(share: float) -> str:
    """Format a partial share as a percentage, without rounding it to none or all."""
    return "<1%" if share < 0.01 else f"{min(share, 0.99):.0%}"
