"""Write the pointer of a series.

The pointer is how sites learn the current round, and several runners may write it. A runner first
reads the pointer, then determines the progress, and then builds a whole new pointer from the spec,
the progress and the stored one. The invariants are:

- Each write is conditional on the pointer that was read before the progress was determined, so a
  paused or replaced process cannot overwrite a newer pointer. The loser determines the progress
  again. A pointer that would not change is not written.
- The pointer may move back to Collecting, because a round can run again. It does not move back to
  Aggregating, unless it says Failed for that very round.
- Within a round, the roster and the known unusable updates carry over from the stored pointer. So
  does the number of the last round in a secure series.
- The trainers' settings come from the round's record, never from the spec, which may have changed.
- Settings and tensor patterns are always published: the spec's parser has checked that they fit.
  Only unusable updates and config files give way if the pointer would be too large for sites to
  read, and config files that a roster pins are required.

Every write goes through ``around_write``, with which a series that has members signs their access
documents before the pointer sends them to a new round.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from gradsharding.api.pointer import (
    MAX_BYTES,
    MAX_UNUSABLE,
    Model,
    Pointer,
    SeriesState,
    Validation,
    digest_of,
)
from gradsharding.documents.keys import MANIFEST_SUFFIX
from gradsharding.errors import ResourceError, RoundFailed, StoreRefused
from gradsharding.evaluation.frozen import publishes_evaluations
from gradsharding.members.keeper import POLL_SECONDS
from gradsharding.rounds.collection.config_files import config_files
from gradsharding.rounds.results import committed_manifest, ended_manifest, unusable_updates
from gradsharding.series.records import read_record

if TYPE_CHECKING:
    from gradsharding.api.series import SeriesSpec
    from gradsharding.api.spec import RoundSpec
    from gradsharding.secure.roster import Roster
    from gradsharding.store import Bucket

_log = logging.getLogger(__name__)

AroundWrite = Callable[[Pointer | None, Pointer, Callable[[], bool]], bool]
"""Given the stored and the new pointer, performs the write and returns its result."""

MAX_UNEXPLAINED = 4
"""Consecutive conditional writes that the store may reject although the pointer did not change."""


class PointerWriter:
    """Reads and writes the pointer of one series. Every method may raise StoreError."""

    def __init__(self, series: SeriesSpec, output: Bucket, bucket: Bucket | None) -> None:
        """``bucket`` is the pointer's bucket. If it is None, nothing is written."""
        self.series = series
        self._output = output
        self._bucket = bucket
        self.around_write: AroundWrite = lambda _stored, _new, put: put()
        self.best_round: int | None = None
        """The round whose model later writes publish as the best, if any."""
        self.obsolete: tuple[str, ...] = ()
        """The ETags of updates from before a restart, which later writes list as unusable."""
        self._stored: Pointer | None = None
        self._etag: str | None = None
        """None if no pointer existed."""
        self._attempt: tuple[int, object] | None = None
        """The round and attempt last published, for which the unusable updates are known."""
        self._unexplained = 0
        self._config: tuple[str, ...] = ()
        self._settings: tuple[int, dict[str, Any] | None] | None = None
        """The round whose record was last read, and its settings for trainers."""

    @property
    def stored(self) -> Pointer | None:
        """The pointer as last read."""
        return self._stored

    @property
    def unusable(self) -> tuple[str, ...]:
        """The ETags of updates that their clients are asked to replace."""
        listed = () if self._stored is None else self._stored.unusable
        # A site that trains the remaining model again may well send the same bytes.
        return tuple(etag for etag in listed if etag not in self.obsolete)

    @property
    def restart_round(self) -> int | None:
        """The first round after the series last went back."""
        restart = self.series.restarts.latest
        return None if restart is None else restart.round

    @property
    def _max_staleness(self) -> int | None:
        return self.series.late_updates.max_staleness if self.series.late_updates else None

    def read(self) -> Pointer | None:
        """Read the pointer. Raises ResourceError if it is invalid or belongs to another series."""
        if self._bucket is None or self.series.pointer is None:
            return None
        key = self.series.pointer.key
        info = self._bucket.stat(key)
        if info is not None and info.etag == self._etag:
            return self._stored
        # If it is overwritten in between, the ETag is stale and the next write fails safely.
        body = None if info is None else self._bucket.get(key)
        if info is None or body is None:
            self._stored = self._etag = None
            return None
        where = f"{self._bucket.name}/{key}"
        pointer = Pointer.from_json(body, where)
        if pointer.series != self.series.name:
            raise ResourceError(
                f"{where} belongs to the series {pointer.series!r:.80}. Change spec.pointer.key or "
                "delete the object"
            )
        expected = self.series.updates_location(pointer.round)
        if not pointer.has_ended and (pointer.bucket, pointer.prefix) != expected:
            raise ResourceError(
                f"{where} belongs to an unfinished series {pointer.series} whose updates go to "
                f"{pointer.bucket}/{pointer.prefix}. spec.template.updates.bucket and prefix are "
                "immutable: restore them, change spec.pointer.key, or delete the old pointer"
            )
        roster = pointer.roster
        secure = self.series.secure
        for path, stored, current in (
            ("secureAggregation.id", roster and roster.id, secure and secure.id),
            ("compression", pointer.compression, self.series.compression),
            ("lateUpdates.maxStaleness", pointer.max_staleness, self._max_staleness),
        ):
            if not pointer.has_ended and stored != current:
                raise ResourceError(
                    f"{where} belongs to an unfinished series {pointer.series} whose spec.{path} "
                    f"is {stored or 'unset'}. That field is immutable: restore it, change "
                    "spec.pointer.key, or delete the old pointer"
                )
        self._stored = pointer
        self._etag = info.etag
        return pointer

    def write(
        self,
        state: SeriesState,
        number: int,
        before: int | None,
        deadline: float | None = None,
        attempt: object = None,
        collecting: RoundSpec | None = None,
    ) -> bool:
        """Publish the state of round ``number``, which starts from the successful round ``before``.

        ``attempt`` distinguishes the attempts of one round. The pointer may move back to Collecting
        or to a final state, but never back to Aggregating. ``collecting`` is the spec of a round that
        accepts updates; its validation rules are published.

        Returns False if another process wrote the pointer since it was read; the caller must then
        determine the progress again. Raises ResourceError if the clients' model is missing, and
        StoreRefused if the store keeps rejecting the write although the pointer is unchanged.
        """
        spec = self.series.round(number, None)  # the updates prefix does not depend on the base
        roster = self._roster(number, collecting)
        pointer = Pointer(
            series=self.series.name,
            state=state,
            round=number,
            rounds=self._last_round(state, number),
            bucket=spec.updates.bucket,
            prefix=spec.updates.prefix,
            min_count=max(spec.updates.min_count, roster.threshold if roster else 0),
            max_count=spec.updates.max_count,
            deadline=deadline,
            content=self.series.content,
            model=self._model(before),
            compression=self.series.compression,
            max_staleness=self._max_staleness,
            best=self._best(),
            roster=roster,
            best_metric=self.series.best_metric,
            restart_round=self.restart_round,
        )
        pointer = self._with_evaluation(pointer, before)
        pointer = replace(pointer, trainer_settings=self._trainer_settings(pointer, before))
        if pointer.takes_marked_deltas:
            pointer = replace(pointer, buffers=spec.aggregation.buffers)
        if collecting is not None:
            pointer = replace(pointer, validation=_validation(collecting, pointer.model))
        pointer = _with_unusable(pointer, self._unusable(pointer, before, attempt, collecting))
        if before is None:
            pointer = self._with_initial_config(pointer)
        stored = self._stored
        # A Failed pointer is out of date if its round is running after all.
        marked_failed = stored is not None and (stored.state, stored.round) == (
            SeriesState.FAILED,
            number,
        )
        is_stale = stored is not None and pointer.is_before(stored) and not marked_failed
        if is_stale and state is SeriesState.AGGREGATING:
            return True
        if pointer != self._stored and not self._put(pointer):
            return self._read_after_rejection() == pointer  # a retried request may have written it
        self._unexplained = 0
        self._attempt = (number, attempt)
        return True

    def write_best(self) -> bool:
        """Change only the stored pointer's best model and restart. Returns False as ``write`` does."""
        if self._stored is None:
            return True
        pointer = replace(self._stored, best=self._best(), restart_round=self.restart_round)
        if pointer == self._stored or self._put(pointer):
            return True
        return self._read_after_rejection() == pointer

    def write_obsolete(self) -> None:
        """Add ``obsolete`` to the stored pointer, unless another process has changed that.

        It does not read the other's pointer, which would defeat the condition of the next write.
        """
        stored = self._stored
        if stored is None or set(self.obsolete) <= set(stored.unusable):
            return
        pointer = _with_unusable(stored, self._and_obsolete(stored.unusable))
        if pointer != stored:
            self._put(pointer)

    def _and_obsolete(self, etags: Iterable[str]) -> tuple[str, ...]:
        unique = dict.fromkeys([*etags, *self.obsolete])
        return tuple(sorted(list(unique)[:MAX_UNUSABLE]))

    def _last_round(self, state: SeriesState, number: int) -> int:
        """Return the pointer's ``rounds``, which a secure round keeps from the moment it opens.

        Trainers receive it, so the masks of sites that read different values would not cancel.
        """
        stored = self._stored
        secure = self.series.secure
        if secure is None or stored is None or state is SeriesState.FINISHED:
            return self.series.last_round
        is_own = stored.roster is not None and stored.roster.id == secure.id
        return stored.rounds if is_own and stored.round == number else self.series.last_round

    def _roster(self, number: int, collecting: RoundSpec | None) -> Roster | None:
        """Return the roster that a round started with, whatever the series' members are now."""
        if self.series.secure is None:
            return None
        if collecting is not None and collecting.secure is not None:
            return collecting.secure.roster
        stored = self._stored
        known = stored.roster if stored is not None and stored.round == number else None
        return known or self.series.roster

    def _trainer_settings(self, pointer: Pointer, before: int | None) -> dict[str, Any] | None:
        """Return the settings that a round opened with. Its record is read once.

        The evaluators of a final model get those of the round that wrote it.
        """
        number = before if pointer.has_ended else pointer.round
        if number is None or (pointer.roster is not None and pointer.roster.version == 1):
            return None
        if self._settings is None or self._settings[0] != number:
            record = read_record(self._output, self.series.output_key(number))
            if record is None:
                return None
            self._settings = (number, record.trainer_settings)
        return self._settings[1]

    def _read_after_rejection(self) -> Pointer | None:
        """Read the pointer, and raise StoreRefused if no other writer explains the rejections."""
        etag = self._etag
        pointer = self.read()
        self._unexplained = self._unexplained + 1 if self._etag == etag else 0
        if self._unexplained < MAX_UNEXPLAINED:
            return pointer
        assert self._bucket is not None
        assert self.series.pointer is not None
        raise StoreRefused(
            f"The store {self._bucket.origin} keeps rejecting "
            f"{'If-None-Match' if etag is None else 'If-Match'} on PUT of "
            f"{self._bucket.name}/{self.series.pointer.key} although the pointer is unchanged: "
            "check the store with 'gradsharding doctor', and any proxy or cache in front of it.",
            "PreconditionFailed",
        )

    def _with_evaluation(self, pointer: Pointer, before: int | None) -> Pointer:
        """Ask for evaluations of the clients' model, if the series records any."""
        series = self.series
        if series.evaluation is None or pointer.model is None or not publishes_evaluations(series):
            return pointer
        prefix = series.evaluations_prefix(series.first_round - 1 if before is None else before)
        # An overdue record is frozen at the next poll, with whatever has arrived by then.
        seconds = series.evaluation.deadline_seconds + int(POLL_SECONDS)
        return replace(pointer, evaluation=prefix, evaluation_seconds=seconds)

    def _best(self) -> Model | None:
        """Return the best model for members to download. A deleted one is left out."""
        series = self.series
        if series.members is None or self.best_round is None:
            return None
        try:
            return self._model(self.best_round if self.best_round >= series.first_round else None)
        except ResourceError as error:
            _log.debug("series %s: offering no best model: %s", series.name, error)
            return None

    def _model(self, before: int | None) -> Model | None:
        """Return the clients' model with its digest. The manifest is read once per model."""
        model = model_after(self.series, self._output, before)
        if model is None:
            return None
        for known in () if self._stored is None else (self._stored.model, self._stored.best):
            if known is not None and replace(known, sha256=None) == model:
                return known
        manifest = committed_manifest(self._output, model.key)
        if manifest is None or manifest.output.etag != model.etag:
            return model
        return replace(model, sha256=digest_of([part.sha256 for part in manifest.parts]))

    def _with_initial_config(self, pointer: Pointer) -> Pointer:
        """Add the initial model's config files. Raises ResourceError if pinned ones do not fit."""
        self._config = self._config or initial_config(self.series, self._output)
        extended = replace(pointer, config=self._config)
        if _fits(extended):
            return extended
        if pointer.roster is not None and pointer.roster.model_digest is not None:
            raise ResourceError(
                f"the names of the {len(self._config)} config files in "
                "spec.template.output.configFrom do not fit in the pointer, so sites would refuse "
                "the initial model: start a series with fewer files"
            )
        _log.warning(
            "series %s: sites get the initial model without its %d config files, whose names do "
            "not fit in the pointer",
            self.series.name,
            len(self._config),
        )
        return pointer

    def _unusable(
        self, pointer: Pointer, before: int | None, attempt: object, running: RoundSpec | None
    ) -> tuple[str, ...]:
        """Return the updates that earlier attempts could not use; read once per attempt."""
        stored = self._stored
        known = stored.unusable if stored is not None and stored.round == pointer.round else ()
        if pointer.state is not SeriesState.COLLECTING or self._attempt == (pointer.round, attempt):
            return known
        # Keep the known ETags: the outcome that listed them may have been deleted.
        spec = running or self.series.round(pointer.round, before)
        skipped = self._refused_since(before, pointer.round)
        return self._and_obsolete([*unusable_updates(self._output, spec), *known, *skipped])

    def _refused_since(self, before: int | None, number: int) -> Iterator[str]:
        """Yield the updates that skipped rounds refused, and that could otherwise count late.

        Sites read only the manifests of successful rounds, so they would wait for these to expire.
        """
        for earlier in self.series.earlier_rounds(number):
            is_skipped = before is None or earlier > before
            if is_skipped and (
                ended := ended_manifest(self._output, self.series.output_key(earlier))
            ):
                yield from (entry.unusable_etag for entry in ended.left_out if entry.unusable_etag)

    def mark_deleted(self) -> None:
        """Mark a deleted series as Failed, unless it has ended or another process has written."""
        last = self._stored
        if last is None or last.has_ended or self._bucket is None or self.read() != last:
            return
        self._put(replace(last, state=SeriesState.FAILED, deadline=None, validation=None))

    def _put(self, pointer: Pointer) -> bool:
        """Write conditionally on the last read. Returns False if the pointer has changed."""
        if self._bucket is None or self.series.pointer is None:
            return True
        put = partial(self._put_at, self._bucket, self.series.pointer.key, pointer.to_json())
        is_written = self.around_write(self._stored, pointer, put)
        name = self.series.name
        if is_written:
            _log.info(
                "series %s: wrote the pointer: round %d is %s", name, pointer.round, pointer.state
            )
        else:
            _log.debug("series %s: the conditional write of the pointer was rejected", name)
        return is_written

    def _put_at(self, bucket: Bucket, key: str, body: bytes) -> bool:
        etag = self._etag
        is_written = bucket.put_new(key, body) if etag is None else bucket.put_over(key, body, etag)
        if is_written:
            self.read()
        return is_written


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


def _fits(pointer: Pointer) -> bool:
    return len(pointer.to_json()) <= MAX_BYTES


def _with_unusable(pointer: Pointer, etags: tuple[str, ...]) -> Pointer:
    """Add as many unusable updates as fit. The sites of the others sit the attempt out."""
    while etags and not _fits(replace(pointer, unusable=etags)):
        etags = etags[: len(etags) * 9 // 10]
    return replace(pointer, unusable=etags)


def _validation(spec: RoundSpec, model: Model | None) -> Validation:
    """Describe how a round validates updates. ``model`` is the one that clients start from."""
    updates = spec.updates
    base = spec.aggregation.base
    reference = base or updates.model
    uses_model = model is not None and reference is not None and reference.key == model.key
    is_weighted = spec.aggregation.weighting == "NumExamples"
    return Validation(
        has_base=uses_model and base is not None,
        checks_model=uses_model,
        include=updates.tensors.include if updates.tensors else (),
        exclude=updates.tensors.exclude if updates.tensors else (),
        max_num_examples=updates.max_num_examples if is_weighted else None,
    )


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
