"""Reject updates whose tensors fit but mean something else: deltas, or another config. No I/O."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from gradsharding.abbreviation import and_more
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning
from gradsharding.formats import TensorEntry, quoted
from gradsharding.formats.metadata.content import floating_only, without_integers, wrong_content
from gradsharding.formats.model_config import encoded
from gradsharding.formats.tensor_roles import quantized
from gradsharding.planning.inputs.vote import ConfigTie, comparable
from gradsharding.reason.warning_code import WarningCode
from gradsharding.rounds.collection.collected import Rejection, Update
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


def without_unshared_integers(updates: Sequence[Update]) -> tuple[list[Update], dict[str, str]]:
    """Drop the integer and boolean tensors of marked deltas if the unmarked ones have none.

    Earlier releases of ``save_update`` omit these tensors from a delta, and do not mark it.

    Returns:
        The updates, and a description of the dropped tensors for each key that lost any.
    """
    marked = {
        id(given.header.tensors): given.header.tensors
        for given in updates
        if given.content == DELTAS
    }
    holders = Counter(id(given.header.tensors) for given in updates if given.content is None)
    if not marked or not holders:
        return list(updates), {}
    unmarked: Counter[frozenset[Any]] = Counter()
    for identity, tensors in {
        id(given.header.tensors): given.header.tensors for given in updates
    }.items():
        if identity in holders:
            unmarked[_kinds(tensors)] += holders[identity]
    shorter: dict[int, tuple[tuple[TensorEntry, ...], str]] = {}
    for identity, tensors in marked.items():
        floating = floating_only(tensors)
        is_outnumbered = unmarked[_kinds(floating)] > unmarked[_kinds(tensors)]
        # Without their codes, scales would be averaged with the differences in unmarked deltas.
        if is_outnumbered and not quantized(_kinds(tensors)):
            names = sorted(
                {tensor.name for tensor in tensors} - {tensor.name for tensor in floating}
            )
            more = and_more(len(names) - 1)
            shorter[identity] = floating, quoted(names[0]) + more
    result = []
    dropped = {}
    for update in updates:
        if update.content == DELTAS and id(update.header.tensors) in shorter:
            floating, dropped[update.key] = shorter[id(update.header.tensors)]
            result.append(replace(update, header=replace(update.header, tensors=floating)))
        else:
            result.append(update)
    return result, dropped


def _kinds(tensors: Sequence[TensorEntry]) -> frozenset[Any]:
    return frozenset(comparable(tensor[:3] for tensor in tensors))


def content_warnings(
    updates: Sequence[Update],
    rules: ContentRules,
    dropped: Mapping[str, str],
    name_of: Callable[[str], str],
) -> list[ModelWarning]:
    """Warn about accepted updates that may mix deltas and weights, or that lost tensors."""
    warnings = []
    deltas = [update.key for update in updates if update.content == DELTAS]
    unmarked = [update.key for update in updates if update.content is None]
    if rules.is_open and deltas and unmarked:
        warnings.append(
            ModelWarning(
                WarningCode.MIXED_CONTENT,
                f"updates that hold deltas ({len(deltas)}, first {quoted(deltas[0])}) are averaged "
                f"with unmarked ones ({len(unmarked)}, first {quoted(unmarked[0])}). If those hold "
                "weights, the result is wrong: have all clients save the same kind. If they hold "
                "deltas, set spec.updates.content to Deltas",
                members=map(name_of, unmarked),
            )
        )
    if names := next((dropped[key] for key in deltas if key in dropped), None):
        warnings.append(
            ModelWarning(
                WarningCode.TENSORS_LEFT_OUT,
                f"the output omits integer and boolean tensors ({names}) because only some deltas "
                "contain them: save all deltas with the same version of gradsharding",
            )
        )
    return warnings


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
