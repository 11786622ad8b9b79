"""Read the models, settings and unusable updates that a pointer names."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from gradsharding._coordinator.rounds.collection.config_files import config_files
from gradsharding._coordinator.rounds.results import (
    committed_manifest,
    ended_manifest,
    unusable_updates,
)
from gradsharding._coordinator.series.pointer.desired import Announcement, Contents
from gradsharding._coordinator.series.records import read_record
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding.api.pointer import MAX_UNUSABLE, Model, Pointer, SeriesState, digest_of
from gradsharding.errors import ResourceError, RoundFailed, StoreRefused

if TYPE_CHECKING:
    from gradsharding._shared.store import Bucket
    from gradsharding.api.series import SeriesSpec

_log = logging.getLogger("gradsharding.series")


class ContentsReader:
    """Reads for one version of a spec, and remembers what cannot change. Raises StoreError."""

    def __init__(self, series: SeriesSpec, output: Bucket) -> None:
        self._series = series
        self._output = output
        self._config: tuple[str, ...] = ()
        self._settings: tuple[int, dict[str, Any] | None] | None = None
        """The round whose record was last read, and its settings for trainers."""
        self._attempt: tuple[int, object] | None = None
        self._refused: list[str] = []
        """The updates that earlier rounds and attempts than ``_attempt`` could not use."""

    def read(
        self,
        announcement: Announcement,
        stored: Pointer | None,
        before: int | None,
        best_round: int | None = None,
    ) -> Contents:
        """Offer the model of the round ``before``. Raises ResourceError if that is missing."""
        if before is None and not self._config:
            self._config = initial_config(self._series, self._output)
        # Sites that score a final model get the settings of the round that wrote it.
        has_ended = announcement.state in (SeriesState.FINISHED, SeriesState.FAILED)
        model = self._model(before, stored)
        if before is None and announcement.state is SeriesState.AGGREGATING and stored is not None:
            # Until a renamed continuation opens, only this model leads to the rounds before it.
            offered = stored.model
            if offered and offered.sha256 and self._series.round_of(offered.key) is None:
                model = offered
        return Contents(
            model=model,
            best=self.best(best_round, stored),
            trainer_settings=self._trainer_settings(before if has_ended else announcement.number),
            unusable=self._unusable(announcement, stored, before),
            config=self._config if before is None else (),
            sample=None if has_ended else self._sample(announcement, stored),
        )

    def best(self, number: int | None, stored: Pointer | None) -> Model | None:
        """Return the best model, which the round ``number`` wrote. A deleted one is left out."""
        series = self._series
        if number is None:
            return None
        try:
            return self._model(number if number >= series.first_round else None, stored)
        except ResourceError as error:
            _log.debug("series %s: offering no best model: %s", series.name, error)
            return None

    def _model(self, before: int | None, stored: Pointer | None) -> Model | None:
        """Return the clients' model with its digest. The manifest is read once per model."""
        model = model_after(self._series, self._output, before)
        if model is None:
            return None
        for known in () if stored is None else (stored.model, stored.best):
            if known is not None and replace(known, sha256=None) == model:
                return known
        manifest = committed_manifest(self._output, model.key)
        if manifest is None or manifest.output.etag != model.etag:
            return model
        return replace(model, sha256=digest_of([part.sha256 for part in manifest.parts]))

    def _trainer_settings(self, number: int | None) -> dict[str, Any] | None:
        """Return the settings in a round's record, since the spec may have changed meanwhile."""
        if not self._series.rounds:
            return dict(self._series.trainer_settings or {}) or None
        if number is None:
            return None
        if self._settings is None or self._settings[0] != number:
            record = read_record(self._output, self._series.output_key(number))
            if record is None:
                return None
            self._settings = (number, record.trainer_settings)
        return self._settings[1]

    def _sample(self, announcement: Announcement, stored: Pointer | None) -> tuple[str, ...] | None:
        """Return the sample in a round's record, which another runner may have extended."""
        number = announcement.number
        spec = announcement.collecting
        own = None if spec is None else spec.sample
        if stored is not None and stored.round == number:
            if spec is None or own == stored.sample:
                return stored.sample
        elif own is None and self._series.sampling is None:
            return None
        record = read_record(self._output, self._series.output_key(number))
        if record is None:
            return own
        return None if record.sample is None else tuple(record.sample)

    def _unusable(
        self, announcement: Announcement, stored: Pointer | None, before: int | None
    ) -> tuple[str, ...]:
        number = announcement.number
        # Keep the known ETags: the outcome that listed them may have been deleted.
        known = stored.unusable if stored is not None and stored.round == number else ()
        if announcement.state is not SeriesState.COLLECTING:
            return known
        if self._attempt != (number, announcement.attempt):
            spec = announcement.collecting or self._series.round(number, before)
            self._refused = unusable_updates(self._output, spec)
            self._refused.extend(self._refused_since(before, number))
            self._attempt = (number, announcement.attempt)
        unique = dict.fromkeys([*self._refused, *known])
        return tuple(sorted(list(unique)[:MAX_UNUSABLE]))

    def _refused_since(self, before: int | None, number: int) -> Iterator[str]:
        """Yield the updates that skipped rounds refused, and that could otherwise count late.

        Sites read only the manifests of successful rounds, so they would wait for these to expire.
        """
        for earlier in self._series.earlier_rounds(number):
            is_skipped = before is None or earlier > before
            if is_skipped and (
                ended := ended_manifest(self._output, self._series.output_key(earlier))
            ):
                yield from (entry.unusable_etag for entry in ended.left_out if entry.unusable_etag)


def initial_config(series: SeriesSpec, output: Bucket) -> tuple[str, ...]:
    """List the config files next to the initial model, which has no manifest to list them."""
    key = series.initial_model
    spec = series.round(series.first_round, None)
    if not key or spec.output.config_from != key[: key.rfind("/") + 1]:
        return ()
    try:
        return tuple(config_files(output, spec))
    except (RoundFailed, StoreRefused) as error:  # the round reports it
        _log.debug("series %s: cannot list the config files: %s", series.name, error)
        return ()


def model_after(series: SeriesSpec, output: Bucket, before: int | None) -> Model | None:
    """Return the last successful round's output, else the initial model, else None.

    Raises ResourceError if the object is missing.
    """
    if before is not None:
        key = series.output_key(before)
        effect = "run that round again" if series.secure is None else "continue without it"
        remedy = (
            f"restore the output of round {before}, or also delete {key}{MANIFEST_SUFFIX} to "
            f"{effect}"
        )
        return _pinned(output, key, remedy)
    if series.initial_model is None:
        return None
    remedy = "upload the model that the first round starts from, or fix spec.initialModel"
    return _pinned(output, series.initial_model, remedy)


def _pinned(bucket: Bucket, key: str, remedy: str) -> Model:
    info = bucket.stat(key)
    if info is None:
        raise ResourceError(f"{bucket.name}/{key} does not exist: {remedy}")
    return Model(bucket.name, key, info.etag, info.size)
