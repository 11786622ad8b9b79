"""Trace the rounds that a model descends from, and who contributed to each.

Everything comes from the manifests and the series' records of its rounds. Retention keeps both, so
a pruned round is as well known as any other.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.series.records import RoundRecord, read_record
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.store import Bucket
from gradsharding._tools.reports.shares import MemberShare, MemberTotal, MemberTotals, round_shares
from gradsharding.api.pointer import digest_of
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ResourceError, StoreRefused

BY_EXAMPLES = "NumExamples"
BY_ROSTER = "Roster"


@dataclass(frozen=True, slots=True)
class AncestryRound:
    """The inputs and settings of one round's model.

    Attributes:
        round: The round's number.
        model: The key of its model.
        sha256: The model's hash, as in the pointer: the SHA-256 of the file or, if it was written
            in N parts, the SHA-256 of the parts' digests followed by `-N`.
        started_from: The key of the model that it started from. None if there was none or it is
            unknown.
        parent: The round that made that model, or None.
        method: The aggregation method.
        weighting: `NumExamples`, `Uniform`, `Explicit`, or `Roster` with secure aggregation. None
            if it is unknown.
        trainer_settings: The settings that the round gave the trainers. Empty if it had none, and
            None if they are unknown.
        members: The updates that it aggregated, by member or client.
    """

    round: int
    model: str
    sha256: str
    started_from: str | None
    parent: int | None
    method: str | None
    weighting: str | None
    trainer_settings: Mapping[str, Any] | None
    members: Mapping[str, MemberShare]


@dataclass(frozen=True, slots=True)
class Ancestry:
    """The rounds that the final model descends from, and who contributed to them.

    Attributes:
        rounds: Those rounds, oldest first. The last one made the final model. They include rounds
            before `firstRound` if the initial model is an earlier round's output.
        discarded: The successful rounds that were discarded. They count in no total.
        totals: What each member or client contributed to `rounds`, largest share first.
        gap: Why the rounds before the first of `rounds` are unknown, or None if there are none.
    """

    rounds: tuple[AncestryRound, ...] = ()
    discarded: tuple[AncestryRound, ...] = ()
    totals: Mapping[str, MemberTotal] = field(default_factory=dict)
    gap: str | None = None


class _Link(NamedTuple):
    """A round, and what ties it to its parent and its child."""

    round: AncestryRound
    spec_digest: str | None
    etag: str | None
    parent_etag: str | None
    follows_round: bool = False
    """Whether it started from another round of the series, rather than from the initial model."""


class AncestryReader:
    """Collects the successful rounds of a series. It reads each round's record once."""

    def __init__(self, series: SeriesSpec, output: Bucket) -> None:
        self._series = series
        self._output = output
        self._without_record: dict[int, _Link] = {}
        self._links: dict[int, _Link | None] = {}
        """None stands for a round before ``firstRound`` that has no manifest."""
        self._traced: tuple[int | None, list[int]] | None = None
        self._ancestry = Ancestry()
        self._totals = MemberTotals()

    def add(self, number: int, manifest: Manifest, started_from: str | None) -> None:
        """Register a successful round. Its record overrules ``started_from``."""
        self._without_record[number] = self._from_manifest(number, manifest, started_from)

    def read(
        self, map_all: Callable[..., Iterable[Any]], final: int | None, discarded: Collection[int]
    ) -> Ancestry:
        """Trace the model of the round ``final``. ``map_all`` may use threads. Raises StoreError."""
        for link in map_all(self._with_record, self._without_record.values()):
            self._links[link.round.round] = link
        self._without_record = {}
        set_aside = sorted(number for number in discarded if self._links.get(number))
        if self._traced != (final, set_aside):
            rounds, gap = self._trace(final)
            known = len(self._ancestry.rounds)
            if tuple(rounds[:known]) != self._ancestry.rounds:  # the model has other ancestors
                self._totals = MemberTotals()
                known = 0
            for ancestor in rounds[known:]:
                self._totals.add(ancestor.members)
            links = filter(None, map(self._links.get, set_aside))
            self._ancestry = Ancestry(
                rounds=tuple(rounds),
                discarded=tuple(map(self._with_known_parent, links)),
                totals=self._totals.by_member(),
                gap=gap,
            )
            self._traced = final, set_aside
        return self._ancestry

    def _trace(self, final: int | None) -> tuple[list[AncestryRound], str | None]:
        """Follow the parents from a round. Return the rounds, and why they may be incomplete."""
        rounds = []
        gap = None
        link = None if final is None else self._links[final]
        while link is not None:
            child = link.round
            parent = None if child.parent is None else self._link(child.parent)
            gap = self._gap(link, parent)
            rounds.append(self._with_known_parent(link))
            link = None if gap else parent
        return rounds[::-1], gap

    def _with_known_parent(self, link: _Link) -> AncestryRound:
        """Clear the parent if it is only an initial model with the key of an output."""
        child = link.round
        if child.parent is None or self._link(child.parent) or self._gap(link, None):
            return child
        return replace(child, parent=None)

    def _gap(self, link: _Link, parent: _Link | None) -> str | None:
        child = link.round
        if parent is None:
            if link.follows_round and child.started_from is None:
                return f"round {child.round} has no record of the model that it started from"
            if link.follows_round and child.parent is not None:
                return f"the manifest of round {child.parent} is missing or cannot be read"
        elif None not in (link.parent_etag, parent.etag) and link.parent_etag != parent.etag:
            return (
                f"round {child.round} started from another version of {child.started_from} than "
                f"the one that the manifest of round {child.parent} describes"
            )
        return None

    def _link(self, number: int) -> _Link | None:
        """Return a round, and read it if it precedes the rounds of the report."""
        if number not in self._links and number < self._series.first_round:
            try:
                manifest = committed_manifest(self._output, self._series.output_key(number))
            except StoreRefused:
                manifest = None
            link = None
            if manifest is not None:
                link = self._with_record(self._from_manifest(number, manifest, None))
            self._links[number] = link
        return self._links.get(number)

    def _from_manifest(self, number: int, manifest: Manifest, started_from: str | None) -> _Link:
        base = manifest.base
        made = AncestryRound(
            round=number,
            model=self._series.output_key(number),
            sha256=digest_of([part.sha256 for part in manifest.parts]),
            started_from=started_from if base is None else base.key,
            parent=None,
            method=manifest.method,
            weighting=None if manifest.secure is None else BY_ROSTER,
            trainer_settings=None,
            members=round_shares(manifest, self._series.updates_location(number)[1]),
        )
        return _Link(made, manifest.spec_digest, manifest.output_etag, base and base.etag)

    def _with_record(self, link: _Link) -> _Link:
        """Add what only the series' record of the round says."""
        try:
            record = read_record(self._output, link.round.model)
        except StoreRefused:
            record = None
        # A record with another digest describes another attempt, such as one that lost a race.
        if record is not None and record.digest != link.spec_digest:
            record = None
        link = self._as_specified(link) if record is None else self._as_recorded(link, record)
        made = link.round
        made = replace(made, parent=self._parent(made))
        if made.weighting != BY_EXAMPLES:
            members = {name: replace(one, examples=None) for name, one in made.members.items()}
            made = replace(made, members=members)
        return link._replace(round=made)

    def _as_recorded(self, link: _Link, record: RoundRecord) -> _Link:
        started_from = record.immutable.get("initialModel.key")
        parent_etag = link.parent_etag
        if record.before is not None:
            started_from = self._series.output_key(record.before)
        elif parent_etag is None:
            parent_etag = record.initial_etag
        aggregation = record.settings.get("aggregation")
        weighting = aggregation.get("weighting") if isinstance(aggregation, dict) else None
        made = replace(
            link.round,
            started_from=_text(started_from),
            weighting=link.round.weighting or _text(weighting),
            trainer_settings=record.trainer_settings or {},
        )
        follows_round = record.before is not None
        return link._replace(round=made, parent_etag=parent_etag, follows_round=follows_round)

    def _as_specified(self, link: _Link) -> _Link:
        """Take the weighting from the resource, if the round provably ran with it.

        Early releases stored no records.
        """
        made = link.round
        with suppress(ResourceError):  # the resource may not fit a round before its first
            spec = self._series.round(made.round, self._parent(made))
            if made.weighting is None and spec.digest() == link.spec_digest:
                made = replace(made, weighting=spec.aggregation.weighting)
        return link._replace(round=made, follows_round=made.round != self._series.first_round)

    def _parent(self, made: AncestryRound) -> int | None:
        """Return the earlier round that has the key of the model that a round started from."""
        number = None if made.started_from is None else self._series.round_of(made.started_from)
        return number if number is not None and number < made.round else None


def _text(value: object) -> str | None:
    return value if isinstance(value, str) else None
