"""The summary of a series and its rounds, and its form as a document."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Literal

from gradsharding._coordinator.planning.estimates.traffic import ClientBytes
from gradsharding._coordinator.planning.inputs.metrics import MemberCoverage
from gradsharding._coordinator.rounds.participation import Participation as Participation
from gradsharding._coordinator.series.ranking.value import Best
from gradsharding._shared.documents.status_notice import StatusNotice
from gradsharding._tools.reports.ancestry import Ancestry
from gradsharding._tools.reports.evaluations import EvaluationSummary, SiteMetric
from gradsharding._tools.reports.outliers import Outlier

RoundState = Literal["Succeeded", "Failed", "Skipped", "Open", "Missing", "Abandoned"]


@dataclass(frozen=True, slots=True)
class LateUpdate:
    """An update that a later round used than the one that it was trained for.

    Attributes:
        origin: The round that it was trained for.
        staleness: The number of rounds that succeeded in between.
        discount: The factor that it was multiplied by.
    """

    origin: int
    staleness: int
    discount: float


@dataclass(frozen=True, slots=True)
class SecureSummary:
    """The state of a round of secure aggregation.

    Attributes:
        fingerprint: The fingerprint of the round's roster.
        threshold: The number of members that every phase needs.
        absent: Once the round has ended, the members that dropped out, by phase.
        phase: The open phase: `Keys`, `Shares`, `Update`, `Confirm` or `Reveal`. None after the last.
        awaited: The members that the open phase waits for.
    """

    fingerprint: str
    threshold: int
    absent: Mapping[str, list[str]] = field(default_factory=dict)
    phase: str | None = None
    awaited: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class RoundSummary:
    """One round of a series. Figures that the store does not record are None.

    Attributes:
        round: The round's number.
        state: `Succeeded`, `Failed`, `Skipped`, `Open` (it has not ended), `Missing` (its
            records were deleted) or `Abandoned` (the series went back while it was open).
        key: The key of the round's output.
        message: The reason and message of the latest failure, unless the round succeeded.
        files: For a successful round, `Kept`, `Pruned` (by retention) or `Deleted` (its model is
            missing for another reason).
        metrics: The weighted mean of each metric that the clients reported.
        started_from: The key of the model that the metrics describe, which is the one that the
            clients started from. None if there was none or it is unknown.
        clients: The outcome of each update, by client name. Every member has an entry.
        ended: The end of the round in Unix seconds.
        seconds: The time since the previous round ended, including the clients' training.
        aggregation_seconds: The time from the first reducer invocation to the end of the round.
        bytes_read: Bytes that the reducers read.
        bytes_written: Bytes that the reducers wrote.
        bytes_per_client: The bytes that each client uploaded, and downloads to get the output.
        coverage: For each of `metrics` that only some clients reported, their share of the
            round's weight.
        members: The names of the round's members, or of its sample. Empty if it has none.
        member_coverage: For each of `metrics`, the `count` of members that it covers and the
            number of `members`. Empty without members.
        late_updates: The used updates that were trained for an earlier round, by member.
        secure: The roster and phases of secure aggregation, if the round uses it.
        discarded: Whether the round succeeded, but its model no longer counts because of
            `spec.discardedRounds`.
        reason: The reason code with which `message` starts, if it is about a failure.
        sites: Each member's value of each metric, the `(seconds)` until the runner saw its update
            and, if the round measured it, the update's `(norm)`. Empty without members, and with
            secure aggregation or noise.
        warnings: The message of each of the round's warnings, by code.
        status_notices: What each member without an update last reported in this round: its
            `state`, and the `time`.
        noise_multiplier: The multiplier of the noise that the round added, or None without noise.
        warned: The members that each of `warnings` concerns, by code.
    """

    round: int
    state: RoundState
    key: str
    message: str = ""
    files: Literal["Kept", "Pruned", "Deleted"] | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)
    started_from: str | None = None
    clients: Mapping[str, Participation] = field(default_factory=dict)
    ended: float | None = None
    seconds: float | None = None
    aggregation_seconds: float | None = None
    bytes_read: int | None = None
    bytes_written: int | None = None
    bytes_per_client: ClientBytes | None = None
    coverage: Mapping[str, float] = field(default_factory=dict)
    members: tuple[str, ...] = ()
    member_coverage: Mapping[str, MemberCoverage] = field(default_factory=dict)
    late_updates: Mapping[str, LateUpdate] = field(default_factory=dict)
    secure: SecureSummary | None = None
    discarded: bool = False
    reason: str = ""
    sites: Mapping[str, SiteMetric] = field(default_factory=dict)
    warnings: Mapping[str, str] = field(default_factory=dict)
    status_notices: Mapping[str, StatusNotice] = field(default_factory=dict)
    noise_multiplier: float | None = None
    warned: Mapping[str, list[str]] = field(default_factory=dict)

    @property
    def used(self) -> int:
        """The number of aggregated updates."""
        return sum(outcome.status == "Used" for outcome in self.clients.values())


@dataclass(frozen=True, slots=True)
class SeriesReport:
    """The rounds of a series up to the current one.

    Attributes:
        name: The name of the series.
        state: `Finished`, `Failed` or `Unfinished`.
        bucket: The bucket of the models.
        first_round: The number of the first round.
        last_round: The number of the last round, which may not have started.
        rounds: One summary per round, in order and without gaps.
        model: The key of the newest model that is not discarded, or None if there is none.
        best_metric: The metric in `spec.best`, or None.
        best: The best `value` of that metric, the `round` that reported it, and the key of the
            `model` that it describes. None if no round has reported it.
        warnings: Limitations of this report, such as updates that could not be listed.
        members: The names in `spec.members`. Each round has its own list.
        evaluations: The sites' evaluations of each model, in order. Empty without `spec.evaluation`.
        ancestry: The rounds that `model` descends from, and each member's share of them.
        method: The aggregation method that made `model` or, without one, that of the resource.
        parameters: That method's hyperparameters, named as in the resource.
        early_finish: Why the series finished with rounds left, or None.
        pause: Why the open round does not start, or None unless `spec.suspend` holds it.
        trial: The folder of a trial, as it was given to the command. None for any other series.
        sample: The `count` in `spec.sampling`, or None if every member trains in every round.
        local_tensors: Which tensors of `model` stay at the sites, or None if all are aggregated.
        evaluators: The `members` that score the models and never train.
        outliers: The members whose values in `sites` stand out. Those that have worsened and not
            recovered come first, by date. The others follow, the furthest first.
    """

    name: str
    state: Literal["Finished", "Failed", "Unfinished"]
    bucket: str
    first_round: int
    last_round: int
    rounds: tuple[RoundSummary, ...]
    model: str | None = None
    best_metric: str | None = None
    best: Best | None = None
    warnings: tuple[str, ...] = ()
    members: tuple[str, ...] = ()
    evaluations: tuple[EvaluationSummary, ...] = ()
    ancestry: Ancestry = field(default_factory=Ancestry)
    method: str | None = None
    parameters: Mapping[str, Any] = field(default_factory=dict)
    early_finish: str | None = None
    pause: str | None = None
    trial: str | None = None
    sample: int | None = None
    evaluators: tuple[str, ...] = ()
    outliers: tuple[Outlier, ...] = ()
    local_tensors: str | None = None

    @property
    def trainers(self) -> tuple[str, ...]:
        """The members that are not evaluators."""
        return tuple(name for name in self.members if name not in self.evaluators)

    @property
    def only_scores(self) -> bool:
        """Whether the series has no rounds, and only scores `model`."""
        return self.last_round < self.first_round

    @property
    def latest(self) -> RoundSummary:
        """The last of `rounds`. Without rounds, an empty one stands for the initial model."""
        if self.only_scores:
            return RoundSummary(self.last_round, "Succeeded", self.model or "")
        return self.rounds[-1]

    def to_dict(self) -> dict[str, Any]:
        """Return the object that `gradsharding report --json` prints for a series."""
        return document_of(self, list)


def document_of(report: SeriesReport, collect: Callable[[Iterable[Any]], object]) -> dict[str, Any]:
    """Convert a report. ``collect`` makes each of the arrays that grow with the series."""
    ancestry = replace(report.ancestry, rounds=(), discarded=())
    document = asdict(replace(report, rounds=(), evaluations=(), ancestry=ancestry))
    document["ancestry"]["rounds"] = collect(map(asdict, report.ancestry.rounds))
    document["ancestry"]["discarded"] = collect(map(asdict, report.ancestry.discarded))
    return document | {
        "rounds": collect(map(_round_document, report.rounds)),
        "best": None if report.best is None else report.best.to_json(),
        "warnings": list(report.warnings),
        "members": list(report.members),
        "evaluators": list(report.evaluators),
        "outliers": list(document["outliers"]),
        "evaluations": collect(
            asdict(scores) | {"members": list(scores.members), "missing": list(scores.missing)}
            for scores in report.evaluations
        ),
    }


def _round_document(summary: RoundSummary) -> dict[str, Any]:
    document = asdict(summary)
    del document["reason"]  # the message has it
    return document | {"members": list(summary.members)}
