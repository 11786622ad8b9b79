"""Locate the stored rounds of a series, and the specs that they ran with.

Rounds are found with one listing, so the cost depends on what is stored, not on ``spec.rounds``.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from gradsharding._coordinator.rounds.results import committed_manifest, ended_manifest
from gradsharding._coordinator.series.custom_state import follows_another_function
from gradsharding._coordinator.series.records import read_record, settings_of, with_settings
from gradsharding._coordinator.series.restart_record import with_restarts
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX, ROUND_STORE_SUFFIX
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.status_notice import STATUS_SUFFIX
from gradsharding._shared.parallel import parallel_map
from gradsharding._shared.store import Bucket
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import NUMBER, SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ResourceError
from gradsharding_reducer.task import RESIDUAL

_THREADS = 8
_BATCH = 16
"""The manifests that are read ahead. One with thousands of updates takes megabytes."""

_NEARBY = 20
"""Rounds that are tried on either side of a hint, before a listing is the better choice."""


class StoredRounds(NamedTuple):
    """The sorted numbers of the rounds that have a manifest, and of those with only an outcome."""

    committed: list[int]
    failed: list[int]


def stored_rounds(series: SeriesSpec, output: Bucket) -> StoredRounds:
    """List the rounds within the series' range. Raises StoreError."""
    manifests: set[int] = set()
    outcomes: set[int] = set()
    for info in output.list(series.template["output"]["key"].partition(NUMBER)[0]):
        if info.key.endswith(MANIFEST_SUFFIX):
            found = manifests
            key = info.key.removesuffix(MANIFEST_SUFFIX)
        elif info.key.endswith("/outcome.json"):
            found = outcomes
            key = info.key.rpartition(ROUND_STORE_SUFFIX)[0]
        else:
            continue
        number = series.round_of(key)
        if number is not None and series.first_round <= number <= series.last_round:
            found.add(number)
    return StoredRounds(sorted(manifests), sorted(outcomes - manifests))


def newest_near(series: SeriesSpec, output: Bucket, hint: int, *, is_announced: bool) -> int | None:
    """Find the newest committed round without a listing, or return None. Raises StoreError.

    ``hint`` is a round that was the latest once. It ``is_announced`` if the pointer still names it.
    """

    def has_record(number: int) -> bool:
        return read_record(output, series.output_key(number)) is not None

    def is_committed(number: int) -> bool:
        return committed_manifest(output, series.output_key(number)) is not None

    latest = min(hint, series.last_round)
    while latest < series.last_round and (has_record(latest + 1) or is_committed(latest + 1)):
        latest += 1
        if latest > hint + _NEARBY:
            return None
    earlier = range(latest, series.first_round - 1, -1)[:_NEARBY]
    newest = next(filter(is_committed, earlier), None)
    if newest is None or not has_record(newest):
        return None
    if latest == series.last_round or (is_announced and latest == hint):
        return newest
    # Unless an open round follows, this may be the edge of some rounds that were deleted.
    is_open = newest < latest and has_record(latest)
    return newest if is_open and not ended_manifest(output, series.output_key(latest)) else None


def stored_models(series: SeriesSpec, output: Bucket) -> set[int]:
    """List the rounds whose models exist. Raises StoreError."""
    listed = output.list(series.template["output"]["key"].partition(NUMBER)[0])
    numbers = (series.round_of(info.key) for info in listed)
    return {number for number in numbers if number is not None}


def has_updates(series: SeriesSpec, updates: Bucket, number: int) -> bool:
    """Return whether a site has sent a round more than a status notice. Raises StoreError."""
    listed = updates.list(series.updates_location(number)[1])
    return any(info.size and not info.key.endswith(STATUS_SUFFIX) for info in listed)


def before_renaming(series: SeriesSpec, output: Bucket, stored: Pointer | None) -> SeriesSpec:
    """Return the series with the keys of the round that wrote the pointer's model, if one did.

    A continuation may have other keys, under which it finds no earlier round. Raises StoreError.
    """
    record = stored and stored.model and read_record(output, stored.model.key)
    template = dict(series.template)
    for section, name in (("updates", "prefix"), ("output", "key")):
        if record and isinstance(was := record.immutable.get(f"template.{section}.{name}"), str):
            template[section] = template[section] | {name: was}
    return replace(series, template=template)


def committed(
    series: SeriesSpec, output: Bucket, on_listed: Callable[[int], None] | None = None
) -> Iterator[tuple[int, Manifest]]:
    """Yield the number and manifest of each committed round, in order. Raises StoreError.

    ``on_listed`` gets the number of rounds before any is read.
    """
    numbers = stored_rounds(series, output).committed
    if on_listed is not None:
        on_listed(len(numbers))
    read = partial(committed_manifest, output)
    for start in range(0, len(numbers), _BATCH):
        batch = numbers[start : start + _BATCH]
        manifests = parallel_map(read, map(series.output_key, batch), _THREADS, name="manifests")
        for number, manifest in zip(batch, manifests, strict=True):
            if manifest is not None:
                yield number, manifest


def round_spec(series: SeriesSpec, output: Bucket, number: int) -> RoundSpec:
    """Return the spec that a round ran with, or the one that it would start with.

    Its endpoint is part of its identity and may be out of date: connect with the series' own.
    Raises StoreError, and ResourceError if the record of restarts is damaged.
    """
    series = with_restarts(series, output)
    key = series.output_key(number)
    record = read_record(output, key)
    manifest = committed_manifest(output, key)
    recorded = None if record is None or record.changes(series) else record.spec(series, number)
    if recorded is not None and (manifest is None or manifest.spec_digest == recorded.digest()):
        return recorded
    if manifest is not None and (base := manifest.base) is not None:
        before = None if base.key == series.initial_model else series.round_of(base.key)
    else:
        earlier = [
            earlier_round
            for earlier_round in stored_rounds(series, output).committed
            if earlier_round < number and not series.restarts.drops(earlier_round)
        ]
        before = max(earlier, default=None)
    if manifest is None:
        return next_spec(series, output, number, before)
    current = series.round(number, before)
    if manifest.spec_digest == current.digest():
        return current
    return spec_like(series, number, before, manifest) or current


def next_spec(series: SeriesSpec, output: Bucket, number: int, before: int | None) -> RoundSpec:
    """Return the spec for a round that starts from the round ``before``. Raises StoreError.

    If the initial model is an earlier round's output, that round's state is kept. An optimizer's
    state is kept even if that round was not compressed and left no residual. After a restart, the
    round starts from zeros if the remaining model's state is gone. So does a custom function that
    follows another one.
    """
    spec = series.round(number, before)
    is_foreign = follows_another_function(series, output, spec, before)
    if is_foreign or has_lost_state(series, output, number, before):
        settings = settings_of(spec)
        settings["aggregation"].pop("state", None)
        return with_settings(series, number, before, settings) or spec
    earlier = series.continued_round
    if before is not None or earlier is None or spec.output.state_prefix is None:
        return spec
    manifest = committed_manifest(output, series.output_key(earlier))
    if manifest is None or manifest.method != spec.aggregation.method:
        return spec
    continued = series.round(number, earlier)
    assert continued.aggregation.state is not None
    prefix = continued.aggregation.state.prefix
    keys = continued.aggregation.state_keys(prefix) or continued.state_keys(prefix)
    return continued if all(output.stat(key) is not None for key in keys.values()) else spec


def has_lost_state(series: SeriesSpec, output: Bucket, number: int, before: int | None) -> bool:
    """Return whether a round starts from a restart's model, whose state no longer exists."""
    restart = series.restarts.before(number)
    if restart is None or before is None or before >= restart.round:
        return False
    spec = series.round(number, before)
    if spec.aggregation.state is None:
        return False
    keys = spec.state_keys(spec.aggregation.state.prefix)
    missing = [name for name, key in keys.items() if output.stat(key) is None]
    if missing == [RESIDUAL]:  # an Int1 round may have written none
        manifest = committed_manifest(output, series.output_key(before))
        return manifest is None or RESIDUAL in manifest.state
    return bool(missing)


def spec_like(
    series: SeriesSpec, number: int, before: int | None, manifest: Manifest
) -> RoundSpec | None:
    """Build a round's spec with a manifest's hyperparameters, for rounds that have no record."""
    if manifest.method is None:
        return None
    if before is None and manifest.state_before:
        before = series.continued_round
    try:
        settings = settings_of(series.round(number, before))
    except ResourceError:
        return None
    aggregation = settings["aggregation"] | manifest.parameters
    max_norm = manifest.max_norm
    multiplier = manifest.noise_multiplier
    noise = {**aggregation.get("noise", {}), "multiplier": multiplier}
    aggregation |= {
        "clipping": None if max_norm is None else {"maxNorm": max_norm},
        "maxWeightShare": manifest.max_weight_share,
        "noise": None if multiplier is None else noise,
    }
    return with_settings(series, number, before, settings | {"aggregation": aggregation})
