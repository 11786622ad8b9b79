"""Store a round's place in its series, and the settings that it runs with, next to its output.

A manifest holds only a digest of its spec. The record lets a series recognize the round after its
template has changed, and resume from it when every earlier round has been deleted.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

from gradsharding._coordinator.rounds.results import read_document
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding._shared.store import Bucket
from gradsharding.api.aggregation import MAX_UPDATES
from gradsharding.api.members import MAX_SAMPLE, Member, in_sample
from gradsharding.api.secure import FIELD as SECURE
from gradsharding.api.series import CANNOT_CHANGE, IMMUTABLE, SeriesSpec
from gradsharding.api.spec import RoundSpec, parse_round
from gradsharding.api.trainer_settings import validated_settings
from gradsharding.errors import ResourceError
from gradsharding_reducer.task import canonical_json

VERSION = 1
SECURE_ID = f"{SECURE}.id"
_ORIGIN = ("firstRound", "initialModel.key")


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """The content of ``<output key>.series.json``.

    Attributes:
        series: The name of the series.
        digest: The spec digest of the round's latest attempt.
        immutable: The series' immutable fields, by path.
        continues: Whether the initial model is the output of an earlier round with the same keys.
        before: The last successful round before this one, or None.
        skipped: The earlier rounds that failed and were skipped.
        initial_etag: The ETag of the initial model that the series started from, if known.
        settings: The parts of the spec digest that may change between rounds.
        trainer_settings: What ``spec.trainerSettings`` was when the round opened, or None.
        sample: The members that were drawn for the round, or None if it takes them all.
        is_widened: Whether the sample has gained members because the round missed its quorum.
    """

    series: str
    digest: str
    immutable: dict[str, Any]
    continues: bool
    before: int | None
    skipped: list[int]
    initial_etag: str | None
    settings: dict[str, Any]
    trainer_settings: dict[str, Any] | None = None
    sample: list[str] | None = None
    is_widened: bool = False

    def conflict(self, series: SeriesSpec) -> str | None:
        """Explain why the round is not part of ``series``, or return None if it is."""
        if self.series != series.name:
            return (
                f"It belongs to the series {self.series!r:.80}. Restore metadata.name, or change "
                "spec.template.output.key"
            )
        return self.changes(series)

    def changes(self, series: SeriesSpec) -> str | None:
        """Name the immutable fields that have changed, or return None."""
        # A series may drop its early rounds by starting from the output of one of them.
        exempt = _ORIGIN if self.continues or series.continued_round is not None else ()
        current = immutable_fields(series)
        changed = [
            f"spec.{path} (was {self.immutable.get(path)!r:.200})"
            for path in IMMUTABLE
            if path not in exempt and self.immutable.get(path) != current.get(path)
        ]
        return f"Each of these fields {CANNOT_CHANGE}: {', '.join(changed)}" if changed else None

    def spec(self, series: SeriesSpec, number: int) -> RoundSpec | None:
        """Rebuild the round's spec, or return None if the record does not fit the series."""
        spec = with_settings(series, number, self.before, self.settings)
        return spec and with_sample(series, spec, self.sample)


def immutable_fields(series: SeriesSpec) -> dict[str, Any]:
    """Return the values of the immutable fields, with defaults applied."""
    template = series.round(series.first_round, None).to_manifest()["spec"]
    template["updates"]["prefix"] = series.template["updates"]["prefix"]
    template["updates"]["content"] = series.content
    template["output"] = series.template["output"]
    spec = {
        "firstRound": series.first_round,
        "initialModel": {"key": series.initial_model},
        "compression": series.compression,
        "lateUpdates": series.late_updates and asdict(series.late_updates),
        SECURE: {"id": series.secure and series.secure.id},
        "template": template,
    }
    values = {}
    for path in IMMUTABLE:
        value: Any = spec
        for name in path.split("."):
            value = value.get(name)
        values[path] = value
    for name in ("compression", "lateUpdates", SECURE_ID):
        if values[name] is None:
            del values[name]  # the record stays as in releases without the field
    return values


def settings_for_trainers(series: SeriesSpec, stored: RoundRecord | None) -> dict[str, Any] | None:
    """Return the trainers' settings for a round that starts. ``stored`` is its record, if any.

    A round that has opened before keeps its settings, because sites may have trained with them.
    """
    if stored is not None and stored.conflict(series) is None:
        return stored.trainer_settings
    return dict(series.trainer_settings or {}) or None


def with_sample(series: SeriesSpec, spec: RoundSpec, sample: list[str] | None) -> RoundSpec:
    """Give a round's spec the sample in its record, instead of what would be drawn now."""
    if sample is None and series.sampling is None:
        return spec
    members = tuple(Member(member.name) for member in in_sample(series.trainers or (), sample))
    return replace(spec, members=members, sample=None if sample is None else tuple(sample))


def noise_multiplier(spec: Mapping[str, Any]) -> float:
    """Return the noise of a template or of a round's settings, or 0."""
    noise = (spec.get("aggregation") or {}).get("noise") or {}
    return float(noise.get("multiplier", 0))


def settings_of(spec: RoundSpec) -> dict[str, Any]:
    """Extract the parts of the spec digest that may change between rounds."""
    return {
        "endpoint": spec.store.endpoint,
        "aggregation": spec.to_manifest()["spec"]["aggregation"],
        "configFrom": spec.output.config_from,
        **({SECURE: spec.secure.to_resource()} if spec.secure else {}),
    }


def with_settings(
    series: SeriesSpec, number: int, before: int | None, settings: Mapping[str, Any]
) -> RoundSpec | None:
    """Build a round's spec with other settings, or return None if they are invalid."""
    document = series.manifest(number, before)
    spec = document["spec"]
    aggregation = settings.get("aggregation")
    if not isinstance(aggregation, dict):
        return None
    spec["aggregation"] = aggregation
    spec["store"] = {**(spec.get("store") or {}), "endpoint": settings.get("endpoint")}
    spec["output"]["configFrom"] = settings.get("configFrom")
    if SECURE in spec:
        spec[SECURE] = settings.get(SECURE) or spec[SECURE]
    if "base" in aggregation:
        spec["updates"].pop("model", None)
    # The old settings may not allow the current counts, which are not part of the digest.
    for counts in ({}, {"minCount": MAX_UPDATES, "maxCount": None}):
        spec["updates"] |= counts
        try:
            return replace(parse_round(document), secrets=series.secrets)
        except ResourceError:
            continue
    return None


def read_record(output: Bucket, key: str) -> RoundRecord | None:
    """Return the record for an output key, or None if it is missing or invalid. Raises StoreError."""
    return parse_record(read_document(output, key + SERIES_SUFFIX))


def parse_record(document: Mapping[str, Any] | None) -> RoundRecord | None:
    """Return the record in a JSON object, or None if it is invalid."""
    if document is None or document.get("version") != VERSION:
        return None
    values: dict[str, Any] = {row.name: document.get(row.name) for row in fields(RoundRecord)}
    values["is_widened"] = values["is_widened"] is True
    is_valid = (
        isinstance(values["series"], str)
        and isinstance(values["digest"], str)
        and isinstance(values["immutable"], dict)
        and isinstance(values["settings"], dict)
        and _are_valid_settings(values["trainer_settings"])
        and _is_valid_sample(values["sample"])
        and isinstance(values["before"], int | None)
        and isinstance(values["initial_etag"], str | None)
        and isinstance(values["skipped"], list)
        and all(isinstance(number, int) for number in values["skipped"])
    )
    return RoundRecord(**values) if is_valid else None


def _is_valid_sample(sample: object) -> bool:
    if not isinstance(sample, list):
        return sample is None
    return len(sample) <= MAX_SAMPLE and all(isinstance(name, str) for name in sample)


def _are_valid_settings(settings: object) -> bool:
    """Check settings as sites will, so that a damaged record cannot make the pointer unreadable."""
    try:
        validated_settings(settings, "trainer_settings")
    except ResourceError:
        return False
    return True


def write_record(
    output: Bucket, key: str, record: RoundRecord, replaced: RoundRecord | None
) -> RoundRecord:
    """Store the record for an output key in place of ``replaced``. Raises StoreError.

    A concurrent writer wins. Returns the record that is stored, whose sample the caller must adopt.
    """
    document = {"version": VERSION, **asdict(record)}
    for name in ("trainer_settings", "sample"):
        if document[name] is None:
            del document[name]  # the record stays as in releases without the field
    if not record.is_widened:
        del document["is_widened"]
    body = canonical_json(document)
    existing = output.stat(key + SERIES_SUFFIX)
    if existing is None:
        is_written = output.put_new(key + SERIES_SUFFIX, body)
    else:
        # The ETag is newer than ``replaced``, so it would not protect a sample drawn in between.
        latest = read_record(output, key)
        if latest is not None and latest != replaced and not _has_same_sample(latest, record):
            return latest
        is_written = output.put_over(key + SERIES_SUFFIX, body, existing.etag)
    if is_written:
        return record
    return read_record(output, key) or record


def _has_same_sample(one: RoundRecord, other: RoundRecord) -> bool:
    return (one.sample, one.is_widened) == (other.sample, other.is_widened)
