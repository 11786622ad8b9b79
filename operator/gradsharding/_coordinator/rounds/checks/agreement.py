"""Reject updates whose tensors fit but mean something else: deltas, or another config. No I/O."""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from gradsharding._coordinator.planning.inputs.vote import ConfigTie
from gradsharding._coordinator.rounds.reading.collected import Rejection, Update
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason.warning_code import WarningCode
from gradsharding.formats import quoted
from gradsharding.formats.metadata.content import without_integers, wrong_content
from gradsharding.formats.model_config import encoded
from gradsharding_reducer.task import DELTAS, QUANTIZATIONS, WEIGHTS

_MAX_BALLOTS = 8
"""Bounds the cost of a config vote. Fields that are still disputed afterwards count as ties."""

UNMARKED = (
    "it is not marked as Deltas, which a round with compression or late updates requires: save it "
    "with as_delta, or send it with join or Federation"
)
_DISTORTED = (
    "it has int1 tensors, which distort the norms and distances that this round measures: save it "
    "with int4, int8 or no encoding"
)


@dataclass(frozen=True, slots=True)
class ContentRules:
    """A round's ``updates.content``, and whether it has a base or an ``updates.model``."""

    content: str = WEIGHTS
    has_base: bool = False
    has_model: bool = False
    requires_mark: bool = False
    """With a patch or late updates, a client that missed the setting would send weights."""
    measures_updates: bool = False
    has_noise: bool = False

    @staticmethod
    def of(spec: RoundSpec) -> ContentRules:
        """Return the rules of a round."""
        updates = spec.updates
        return ContentRules(
            updates.content,
            spec.aggregation.base is not None,
            updates.model is not None,
            spec.output.patch is not None or spec.late_updates is not None,
            spec.aggregation.measures_updates,
            spec.aggregation.noise is not None,
        )

    @property
    def is_open(self) -> bool:
        """Whether the updates decide. A plain mean does not depend on what they hold."""
        return self.content == WEIGHTS and not self.has_base and not self.has_model


def reject_other_content(updates: Sequence[Update], rules: ContentRules) -> list[Rejection]:
    """Reject marked updates that contradict the round or, if it is open, most marked updates."""
    votes = Counter(update.content for update in updates if update.content is not None)
    expected = DELTAS if rules.is_open and votes[DELTAS] > votes[WEIGHTS] else rules.content
    cause = ""
    if rules.is_open:
        cause = f"{votes[expected]} of {votes.total()} marked updates hold {expected}"
    rejections = []
    for update in updates:
        if update.content is None and rules.requires_mark:
            rejections.append(Rejection(update.key, update.etag, UNMARKED))
        elif reason := wrong_content(update.content, expected, cause):
            rejections.append(Rejection(update.key, update.etag, reason))
        elif rules.measures_updates and any(map(_distorts_norms, update.header.encodings.values())):
            rejections.append(Rejection(update.key, update.etag, _DISTORTED))
    return rejections


def _distorts_norms(encoding: str) -> bool:
    return encoding in QUANTIZATIONS and not QUANTIZATIONS[encoding].preserves_norms


def without_any_integers(updates: Sequence[Update]) -> list[Update]:
    """Drop the tensors that take no noise, from deltas that have no base to supply their values.

    Zeros would not do, because a loader copies the integers of a delta into the model.
    """
    distinct = {id(update.header.tensors): update.header.tensors for update in updates}
    kept = {identity: without_integers(tensors) for identity, tensors in distinct.items()}
    return [
        replace(update, header=replace(update.header, tensors=kept[id(update.header.tensors)]))
        for update in updates
    ]


def content_warnings(
    updates: Sequence[Update], rules: ContentRules, name_of: Callable[[str], str]
) -> Iterator[ModelWarning]:
    """Warn about accepted updates that may mix deltas and weights."""
    deltas = [update.key for update in updates if update.content == DELTAS]
    unmarked = [update.key for update in updates if update.content is None]
    if rules.is_open and deltas and unmarked:
        yield ModelWarning(
            WarningCode.MIXED_CONTENT,
            f"updates that hold deltas ({len(deltas)}, first {quoted(deltas[0])}) are averaged "
            f"with unmarked ones ({len(unmarked)}, first {quoted(unmarked[0])}). If those hold "
            "weights, the result is wrong: have all clients save the same kind. If they hold "
            "deltas, set spec.updates.content to Deltas",
            members=map(name_of, unmarked),
            own_message="this site's update lacks the metadata key gradsharding.content, and is "
            "averaged with deltas. If it holds weights, the result is wrong: save it with as_delta",
        )


def holds_deltas(updates: Sequence[Update], rules: ContentRules) -> bool:
    """Check whether the marks show that the aggregate of these updates is a delta.

    Loaders reject a wrongly marked output, so a minority cannot overrule ``updates.content``.
    """
    marked = sum(update.content == DELTAS for update in updates)
    needed = 1 if rules.content == DELTAS else len(updates) // 2 + 1
    return not rules.has_base and marked >= needed


def reject_other_configs(updates: Sequence[Update]) -> tuple[list[Rejection], ConfigTie | None]:
    """Vote on each config field among the updates that have it.

    Minorities are rejected first and the rest vote again, so that a rejected update cannot cause a
    tie in another field. In a tie, all updates that have the field are rejected. Returns the
    rejections and the first tie.
    """
    rejected: dict[str, Rejection] = {}
    for _ in range(_MAX_BALLOTS):
        losers = _minorities([update for update in updates if update.key not in rejected])
        if not losers:
            break
        rejected |= losers
    tie = None
    for name, groups in _disputed(
        [update for update in updates if update.key not in rejected]
    ).items():
        keys = {value: [update.key for update in group] for value, group in groups.items()}
        tie = tie or ConfigTie(name, keys)
        total = sum(map(len, groups.values()))
        for value, group in groups.items():
            clause = (
                f"no value of config field {quoted(name)} has a majority: it is {value} in "
                f"{len(group)} of {total} updates; have all clients train with the same config"
            )
            for update in group:
                rejected.setdefault(update.key, Rejection(update.key, update.etag, clause))
    return list(rejected.values()), tie


def outvoted(values: Mapping[str, str], differ: Callable[[str, str], bool]) -> list[str]:
    """Return the keys whose value differs from one with which more than half agree."""
    votes = Counter(values.values())
    for leader, _ in votes.most_common(_MAX_BALLOTS) if len(votes) > 1 else ():
        others = {value for value in votes if differ(leader, value)}
        if 2 * sum(votes[value] for value in others) < len(values):
            return [key for key, value in values.items() if value in others]
    return []


def _minorities(updates: Sequence[Update]) -> dict[str, Rejection]:
    """Reject the updates that differ from a strict majority in some field, by key."""
    rejected: dict[str, Rejection] = {}
    for name, groups in _disputed(updates).items():
        total = sum(map(len, groups.values()))
        winner = max(groups, key=lambda value: len(groups[value]))
        if 2 * len(groups[winner]) <= total:
            continue
        for value, group in groups.items():
            for update in group if value != winner else ():
                clause = (
                    f"config field {quoted(name)} is {value} instead of {winner}, the value in "
                    f"{len(groups[winner])} of {total} updates: train with the same config as "
                    "the other clients"
                )
                rejected.setdefault(update.key, Rejection(update.key, update.etag, clause))
    return rejected


def _disputed(updates: Sequence[Update]) -> dict[str, dict[str, list[Update]]]:
    """Group the updates by encoded value, for each field that has several values."""
    by_config: dict[str, list[Update]] = {}
    for update in updates:
        if update.config is not None:
            by_config.setdefault(update.config, []).append(update)
    fields: dict[str, dict[str, list[Update]]] = {}
    for config, group in by_config.items() if len(by_config) > 1 else ():
        for name, value in json.loads(config).items():
            fields.setdefault(name, {}).setdefault(encoded(value), []).extend(group)
    return {name: fields[name] for name in sorted(fields) if len(fields[name]) > 1}
