"""Compare a secure series' model with the digest in its roster, before sites refuse it."""

import hashlib
from collections.abc import Sequence

from gradsharding._coordinator.rounds.checks.expected_model import ExpectedModel
from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.series.outdated_spec import recent_rounds
from gradsharding._coordinator.series.pointer.contents import initial_config
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.records import SECURE_ID, read_record
from gradsharding._shared.secure.model_digest import model_digest
from gradsharding._shared.store import Bucket
from gradsharding.api.pointer import Model, Pointer, SeriesState
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, ResourceError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.header import listed
from gradsharding.formats.names import is_config_path

_NOT_PINNED = (
    "spec.secureAggregation has no modelDigest, so sites must trust the coordinator to give all of "
    "them the same round numbers and config files. Add the digest that gradsharding roster --urls "
    "prints, and have every site pin the new fingerprint"
)


def unpinned_warnings(series: SeriesSpec) -> tuple[ModelWarning, ...]:
    """Warn about a roster of version 1."""
    if series.secure is None or series.secure.model_digest is not None:
        return ()
    return (ModelWarning(WarningCode.MODEL_NOT_PINNED, _NOT_PINNED),)


def check_model_digest(
    series: SeriesSpec,
    output: Bucket,
    progress: SeriesProgress,
    stored: Pointer | None,
    model: Model | None,
) -> None:
    """Raise ResourceError if sites would refuse ``model``, or if a new series does not pin it.

    Reads the config files and the model's header. Raises StoreError.
    """
    if series.secure is None or model is None:
        return
    assert progress.current is not None
    if read_record(output, series.output_key(progress.current)) is not None:
        return  # the round has started, and keeps its roster whatever the spec says now
    pinned = series.secure.model_digest
    if pinned is None and _has_begun(series, output, progress, stored):
        return
    header = ExpectedModel(output, model.key).header
    if header is None:
        return  # the round reports an unusable base
    config = _config_hashes(output, model, _config_names(series, output, model))
    actual = model_digest(config, (tensor[:3] for tensor in header.tensors))
    if pinned is None:
        raise ResourceError(
            "a new secure series must pin its model, or sites have to trust the coordinator with "
            f"its config files: set spec.secureAggregation.modelDigest to {actual}"
        )
    if actual != pinned:
        raise ResourceError(
            f"spec.secureAggregation.modelDigest is {pinned}, but the tensor layout and config "
            f"files of {output.name}/{model.key} have the digest {actual}, so sites would refuse "
            "it. Restore the files, or set that digest and have every site pin the new "
            f"fingerprint. The config files are: {listed(list(config)) or 'none'}"
        )


def _has_begun(
    series: SeriesSpec, output: Bucket, progress: SeriesProgress, stored: Pointer | None
) -> bool:
    """Return whether a round has opened under the series' ID, so that sites have pinned a roster."""
    assert series.secure is not None
    if progress.current != series.first_round:
        return True
    if stored is not None and stored.roster is not None:
        # A series that is suspended before its first round has a pointer too.
        is_waiting = (stored.round, stored.state) == (series.first_round, SeriesState.AGGREGATING)
        if stored.roster.id == series.secure.id and not is_waiting:
            return True
    keys = map(series.output_key, recent_rounds(series, progress, stored))
    records = (read_record(output, key) for key in keys)
    return any(record and record.immutable.get(SECURE_ID) == series.secure.id for record in records)


def _config_names(series: SeriesSpec, output: Bucket, model: Model) -> Sequence[str]:
    """List the files that a site downloads with a model: its manifest's, or else the pointer's."""
    manifest = committed_manifest(output, model.key)
    if manifest is not None and manifest.output.etag == model.etag and manifest.config:
        return manifest.config
    return initial_config(series, output) if model.key == series.initial_model else ()


def _config_hashes(output: Bucket, model: Model, names: Sequence[str]) -> dict[str, str]:
    folder = model.key[: model.key.rfind("/") + 1]
    hashes = {}
    for name in filter(is_config_path, names):
        body = output.get(folder + name)
        if body is not None:
            hashes[name] = hashlib.sha256(body).hexdigest()
    return hashes
