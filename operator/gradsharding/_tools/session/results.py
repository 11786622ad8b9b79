"""The results of running a round or a series."""

from __future__ import annotations

import copy
import json
from dataclasses import dataclass, field, fields, replace
from tempfile import SpooledTemporaryFile
from typing import TYPE_CHECKING, Any

from gradsharding._coordinator.planning.inputs.metrics import (
    MemberCoverage,
    coverage_field,
    member_coverage,
)
from gradsharding._coordinator.rounds.report import report
from gradsharding._coordinator.rounds.state.warnings import warnings_field, warnings_in
from gradsharding._shared.documents.manifest import Manifest
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason.stored import read_reason

if TYPE_CHECKING:
    from collections.abc import Mapping

    from gradsharding._coordinator.rounds.state.step import Finished
    from gradsharding._coordinator.series.ranking.value import Best
    from gradsharding.api.spec import RoundSpec
    from gradsharding.errors.reason import AnyReason

_MEMORY_BYTES = 256 << 10


@dataclass(frozen=True, slots=True)
class RoundResult:
    """The outcome of a round.

    Attributes:
        succeeded: Whether the output was written.
        reason: `Succeeded`, or the reason for the failure, such as `QuorumNotMet`.
        message: The outcome in words.
        round: The round's number in its series, or None for a single round.
        bucket: The output's bucket.
        key: The output's key.
        etag: The output's ETag, or None if the round failed.
        size: The output's size in bytes, or None if the round failed.
        participants: The keys of the aggregated updates.
        rejected: The reason for each update that failed validation, by key.
        excluded: The reason for each update that was dropped during aggregation, by key.
        seconds: The duration of this run, including the wait for updates.
        manifest: The stored manifest, or the outcome document of a failed round.
        warnings: Reasons why the model may not be what you expect, each with a `code` and a
            `message`.
        metrics: The weighted mean of each metric that the aggregated clients reported. They
            describe the model that the clients started from and their local training, not this
            round's output.
    """

    succeeded: bool
    reason: AnyReason
    message: str
    round: int | None
    bucket: str
    key: str
    etag: str | None
    size: int | None
    participants: tuple[str, ...]
    rejected: Mapping[str, str]
    excluded: Mapping[str, str]
    seconds: float
    manifest: Mapping[str, Any] = field(repr=False)
    _report: dict[str, Any] = field(repr=False)
    warnings: tuple[ModelWarning, ...] = ()
    metrics: Mapping[str, float] = field(default_factory=dict)

    @property
    def members(self) -> tuple[str, ...]:
        """The names of the round's members. Empty if it has none."""
        return tuple(Manifest(self.manifest).members)

    @property
    def absent(self) -> tuple[str, ...]:
        """The members that delivered no update."""
        return tuple(Manifest(self.manifest).absent)

    @property
    def member_coverage(self) -> Mapping[str, MemberCoverage]:
        """For each of `metrics`, the `count` of members that it covers and all `members`."""
        return member_coverage(Manifest(self.manifest))

    def to_dict(self) -> dict[str, Any]:
        """Return the object that `gradsharding run --json` prints."""
        number = {} if self.round is None else {"round": self.round}
        return number | copy.deepcopy(self._report)


@dataclass(frozen=True, slots=True)
class SeriesResult:
    """The outcome of a series.

    Attributes:
        succeeded: Whether the series reached its end with at least one successful round.
        reason: `Succeeded`, the reason of the round that stopped the series, or `RoundFailed`
            if every round was skipped.
        message: The outcome in words.
        name: The name of the series.
        rounds: One result for each attempt of this run. Rounds of earlier runs are omitted.
        completed: The number of successful rounds, including those of earlier runs.
        skipped: The numbers of the rounds that failed and were skipped.
        failed_round: The number of the round that stopped the series, or None.
        bucket: The bucket of the outputs.
        key: The key of the last successful round's output, or None if there is none.
        seconds: The duration of this run.
        metrics: The metrics of the last successful round. They describe the model that its
            clients started from, not `key`.
        best: The `round` with the best `value` of `spec.best.metric`, and the key of the `model`
            that the value describes. None if there is none.
        coverage: For each of `metrics` that only some clients reported, their share of the
            round's weight.
        member_coverage: For each of `metrics`, the `count` of members that it covers and the
            number of `members`. Empty without members.
        discarded: The numbers of the rounds that `spec.discardedRounds` discarded or abandoned.
        finished_early: Whether `spec.best.patience` finished the series before its last round.
    """

    succeeded: bool
    reason: AnyReason
    message: str
    name: str
    rounds: tuple[RoundResult, ...]
    completed: int
    skipped: tuple[int, ...]
    failed_round: int | None
    bucket: str
    key: str | None
    seconds: float
    metrics: Mapping[str, float] = field(default_factory=dict)
    best: Best | None = None
    _warnings: tuple[ModelWarning, ...] = field(default=(), repr=False)
    coverage: Mapping[str, float] = field(default_factory=dict)
    member_coverage: Mapping[str, MemberCoverage] = field(default_factory=dict)
    discarded: tuple[int, ...] = ()
    finished_early: bool = False

    @property
    def warnings(self) -> tuple[ModelWarning, ...]:
        """The distinct warnings of `rounds`, in order of first appearance, then the series' own."""
        of_rounds = (warning for result in self.rounds for warning in result.warnings)
        return tuple(dict.fromkeys((*of_rounds, *self._warnings)))

    def to_dict(self) -> dict[str, Any]:
        """Return the object that `gradsharding run --json` prints."""
        return {
            "succeeded": self.succeeded,
            "reason": str(self.reason),
            "message": self.message,
            "series": self.name,
            "rounds": [result.to_dict() for result in self.rounds],
            "skipped": list(self.skipped),
            **({"discarded": list(self.discarded)} if self.discarded else {}),
            **({"finished_early": True} if self.finished_early else {}),
            "seconds": self.seconds,
            **({"metrics": dict(self.metrics)} if self.metrics else {}),
            **({"coverage": dict(self.coverage)} if self.coverage else {}),
            **coverage_field(self.member_coverage),
            **({} if self.best is None else {"best": self.best.to_json()}),
            **warnings_field(self.warnings),
        }


def round_result(
    spec: RoundSpec, finished: Finished, seconds: float, number: int | None = None
) -> RoundResult:
    """Build the result of a round that has ended."""
    summary = report(finished, spec.output.bucket, spec.output.key, seconds)
    manifest = Manifest(finished.document)
    return RoundResult(
        succeeded=finished.succeeded,
        reason=finished.reason,
        message=finished.message,
        round=number,
        bucket=spec.output.bucket,
        key=spec.output.key,
        etag=manifest.output.etag,
        size=manifest.output.bytes,
        participants=tuple(participant.key for participant in manifest.participants),
        rejected=manifest.reasons("rejected"),
        excluded=manifest.reasons("excluded"),
        seconds=seconds,
        manifest=finished.document,
        _report=summary,
        warnings=warnings_in(summary),
        metrics=manifest.metric_means,
    )


class ResultLog:
    """The results of one run. Beyond a small buffer, they are kept in an unnamed temporary file."""

    def __init__(self, keeps_manifests: bool = True) -> None:
        self._keeps_manifests = keeps_manifests
        self._file = SpooledTemporaryFile(_MEMORY_BYTES)  # noqa: SIM115 - see close()
        self._successes = 0
        self._seconds = 0.0

    def add(self, result: RoundResult) -> None:
        """Append the result of an attempt."""
        if not self._keeps_manifests:
            result = replace(result, manifest={}, participants=())
        self._file.write(_encode(result))
        if result.succeeded:
            self._successes += 1
            self._seconds += result.seconds

    @property
    def mean_seconds(self) -> float | None:
        """The mean duration of the successful rounds, or None if there is none."""
        return self._seconds / self._successes if self._successes else None

    def read(self) -> tuple[RoundResult, ...]:
        """Return all results, in order."""
        self._file.seek(0)
        return tuple(_decode(line) for line in self._file)

    def close(self) -> None:
        """Discard the results."""
        self._file.close()


def _encode(result: RoundResult) -> bytes:
    row = {field.name: getattr(result, field.name) for field in fields(result)}
    row["warnings"] = [warning.to_json() for warning in result.warnings]
    return json.dumps(row).encode() + b"\n"


def _decode(line: bytes) -> RoundResult:
    row = json.loads(line)
    row["reason"] = read_reason(row["reason"])
    row["participants"] = tuple(row["participants"])
    row["warnings"] = tuple(map(ModelWarning.from_json, row["warnings"]))
    return RoundResult(**row)
