"""Read the settings that shaped the newest model of a series, so that runs can be compared.

The rounds' records overrule the resource file, which may have an edit that no round has used.
Locations, keys and the sizes of reducers are left out, because they do not change a model.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from gradsharding._coordinator.series.records import immutable_fields, read_record, settings_of
from gradsharding._shared.parallel import parallel_map
from gradsharding._shared.store import Bucket
from gradsharding._tools.reports.ancestry import Ancestry, AncestryRound
from gradsharding._tools.session.round_choice import any_round
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import SeriesSpec

_THREADS = 8
_LOCATIONS = (
    "aggregation.base.key",
    "aggregation.custom.round",
    "aggregation.state.prefix",
    "aggregation.noise.secretName",
    "updates.bucket",
    "updates.prefix",
    "updates.model.key",
)
_RESOURCE_NAMES = {"lateUpdates.max_staleness": "lateUpdates.maxStaleness"}


@dataclass(frozen=True, slots=True)
class SettingsPeriod:
    """The settings from one round on, by their path in the resource. Unset ones are left out."""

    from_round: int
    values: Mapping[str, Any]


def read_settings(
    series: SeriesSpec, runtime: Runtime, ancestry: Ancestry
) -> tuple[SettingsPeriod, ...]:
    """Return a period for the first round, and one for each edit. Raises StoreError."""
    specified = _specified(series)
    if not ancestry.rounds:
        return (_period(series.first_round, specified),)
    _, output = runtime.buckets(any_round(series))
    read = partial(_read_round, output, specified)
    periods: list[SettingsPeriod] = []
    for period in parallel_map(read, ancestry.rounds, _THREADS, name="settings"):
        # As JSON, because Python takes 1 and True for equal.
        if not periods or json.dumps(period.values) != json.dumps(periods[-1].values):
            periods.append(period)
    return tuple(periods)


def _specified(series: SeriesSpec) -> dict[str, Any]:
    """Return the sections of the resource, with defaults applied."""
    first = any_round(series)
    members = series.members or ()
    sections = {
        "rounds": series.rounds,
        "onRoundFailure": series.on_round_failure,
        "members": sorted(series.trainer_names) or None,
        "evaluators": sorted(series.evaluators) or None,
        "sampling": series.sampling and asdict(series.sampling),
        "best": series.best and series.best.to_document(),
        "updates": first.to_manifest()["spec"]["updates"],
        "trainerSettings": series.trainer_settings,
    }
    if series.secure is not None:
        sections["secureAggregation"] = {
            "threshold": series.secure.roster(members).threshold,
            "range": series.secure.range,
            "weights": {member.name: member.weight for member in members if member.weight != 1},
        }
    return _overruled(sections, immutable_fields(series), settings_of(first))


def _read_round(output: Bucket, sections: dict[str, Any], made: AncestryRound) -> SettingsPeriod:
    # Early releases stored no records.
    if (record := read_record(output, made.model)) is not None:
        sections = _overruled(sections, record.immutable, record.settings)
        sections["trainerSettings"] = record.trainer_settings
    return _period(made.round, sections)


def _overruled(
    sections: dict[str, Any], immutable: Mapping[str, Any], settings: Mapping[str, Any]
) -> dict[str, Any]:
    """Apply the two parts of a round's record."""
    updates = {name: immutable.get(f"template.updates.{name}") for name in ("content", "tensors")}
    return sections | {
        "aggregation": settings.get("aggregation"),
        "compression": immutable.get("compression"),
        "lateUpdates": immutable.get("lateUpdates"),
        "updates": sections["updates"] | updates,
    }


def _period(number: int, sections: Mapping[str, Any]) -> SettingsPeriod:
    values = {}
    for path, value in sorted(_leaves(sections)):
        # A trainer receives its nulls, so those count as set.
        is_set = value is not None or path.startswith("trainerSettings.")
        if is_set and path not in _LOCATIONS:
            values[_RESOURCE_NAMES.get(path, path)] = value
    return SettingsPeriod(number, values)


def _leaves(mapping: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each value with its dotted path. Names are quoted if two paths could be confused."""
    for name, value in mapping.items():
        needs_quotes = "." in name or '"' in name
        path = prefix + (json.dumps(name, ensure_ascii=False) if needs_quotes else name)
        if isinstance(value, Mapping):
            yield from _leaves(value, f"{path}.")
        else:
            yield path, value
