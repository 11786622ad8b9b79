"""Select the objects that a member may read and write now.

A URL cannot be withdrawn, so one for an object that does not exist yet would let a removed member
read a later model. The only such URLs are for the phases of the current secure round.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from gradsharding._coordinator.members.documents import concurrently
from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._shared.documents.evaluation import evaluation_key
from gradsharding._shared.documents.invitation import UnscoredModel
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX, PATCH_SUFFIX
from gradsharding._shared.documents.status_notice import status_key
from gradsharding._shared.documents.urls import ObjectLocation
from gradsharding._shared.secure.phases import Phase, message_key, notice_key, published_key
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.s3.multipart import MIN_PART_BYTES
from gradsharding._shared.transfer_sizes import MAX_PUT_BYTES, PART_BYTES
from gradsharding._shared.update_key import update_key
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import NUMBER, SeriesSpec
from gradsharding.formats.names import is_config_path

RECENT_ROUNDS = 10
"""Rounds whose manifests and patches stay readable. More patches would outweigh the model."""

_WIDEST = 4
"""An update may have a wider dtype than the model, such as F64 for F16."""

_PARTS_FROM_BYTES = 2 * MIN_PART_BYTES
"""A slow site needs parts to stay within a gateway's time limit. Smaller models gain little."""

_PARALLEL_FROM_BYTES = 3 * PART_BYTES
"""For a smaller model, parallel parts save little time, and one PUT passes more gateways."""


@dataclass(frozen=True, slots=True)
class Grant:
    """The objects that a member gets URLs for.

    Attributes:
        reads: Existing objects, apart from the pointer.
        config: The name and location of each config file of the current model.
        best: The best model, which is one of ``reads``.
        writes: The round and location of each update to upload.
        evaluations: The location of each evaluation to upload.
        up_to: The size to allow for in a multipart upload, or None for a single PUT.
        messages: The location of each message to upload in a secure round, and of the notice.
        phases: The objects that close its phases, which may not exist yet.
        backlog: The earlier models that an evaluator has yet to score. None for a trainer.
        max_request_bytes: The largest part that the member may send.
        completed: The keys of the current model's updates that arrived in parts.
        status: The location of each status notice to upload, in round order.
        views: For the key of each manifest in ``reads``, that of the view which its URL leads to.
    """

    reads: tuple[ObjectLocation, ...] = ()
    config: tuple[tuple[str, ObjectLocation], ...] = ()
    best: ObjectLocation | None = None
    writes: tuple[tuple[int, ObjectLocation], ...] = ()
    evaluations: tuple[ObjectLocation, ...] = ()
    up_to: int | None = None
    messages: tuple[ObjectLocation, ...] = ()
    phases: tuple[ObjectLocation, ...] = ()
    backlog: tuple[UnscoredModel, ...] | None = None
    max_request_bytes: int | None = None
    completed: frozenset[str] = frozenset()
    status: tuple[ObjectLocation, ...] = ()
    views: Mapping[str, str] = field(default_factory=dict)

    @property
    def needs_parts(self) -> bool:
        """Whether an update may exceed a single PUT, to which a site can otherwise fall back."""
        max_put_bytes = self.max_request_bytes or MAX_PUT_BYTES
        return self.up_to is not None and self.up_to > max_put_bytes

    @property
    def prefers_one_put(self) -> bool:
        """Whether a site sends parts only after a single PUT has exceeded a gateway's limits."""
        if self.up_to is None:
            return True
        return not self.needs_parts and self.up_to < _WIDEST * _PARALLEL_FROM_BYTES


def member_grant(
    series: SeriesSpec, pointer: Pointer, published: Grant, member: str, unfrozen: Sequence[int]
) -> Grant:
    """Return what a member gets now, given the objects that are ``published`` to all. Pure.

    ``unfrozen`` are the models that a slow site may still be evaluating.
    """
    writes = [(number, update_of(series, number, member)) for number in _open(series, pointer)]
    evaluators = series.evaluators
    if member in evaluators:
        writes = []
        unfrozen = [model.round - 1 for model in published.backlog or ()]
    elif not pointer.samples(member):
        writes = []
    elif pointer.roster is not None and member not in pointer.roster.names:
        writes = []  # it was added after the round had started
    elif pointer.roster is not None and writes:
        published = _with_phases(published, pointer, member)
    elif series.secure is None and not pointer.has_ended:
        published = replace(published, status=_status_notices(series, pointer, member))
    evaluations = []
    may_score = series.trainers_score or member in evaluators
    if may_score and pointer.evaluation is not None and series.pointer is not None:
        # The current model is included even if it is frozen, so that a site need not know.
        prefixes = dict.fromkeys([*map(series.evaluations_prefix, unfrozen), pointer.evaluation])
        home = series.pointer.bucket
        evaluations = [
            ObjectLocation(home, evaluation_key(evaluated_prefix, member))
            for evaluated_prefix in prefixes
        ]
    # On MinIO, a write URL can copy any object to its key, where a read URL would reveal it.
    bucket = series.template["updates"]["bucket"]
    prefix = re.escape(series.template["updates"]["prefix"]).replace(re.escape(NUMBER), "[0-9]+")
    writable = re.compile(prefix + "([^/]+)")  # the same for all, so it is cached
    own_file = update_key("", member)
    reads = [
        location
        for location in published.reads
        if not (
            location.bucket == bucket
            and (own := writable.fullmatch(location.key))
            and own[1] == own_file
        )
    ]
    best = published.best if published.best in reads else None
    return replace(
        published,
        reads=tuple(reads),
        best=best,
        writes=tuple(writes),
        evaluations=tuple(evaluations),
    )


def _status_notices(
    series: SeriesSpec, pointer: Pointer, member: str
) -> tuple[ObjectLocation, ...]:
    """Include the next round, which is the first to miss a site that ends after its upload."""
    numbers = [pointer.round] if pointer.state is SeriesState.COLLECTING else []
    if pointer.round < series.last_round:
        numbers.append(pointer.round + 1)
    locations = map(series.updates_location, numbers)
    return tuple(ObjectLocation(bucket, status_key(prefix, member)) for bucket, prefix in locations)


def _with_phases(grant: Grant, pointer: Pointer, member: str) -> Grant:
    """Add the objects of a secure round. No site needs the reveals, which unmask the sum."""
    bucket = pointer.bucket
    prefix = pointer.prefix
    written = [message_key(prefix, phase, member) for phase in Phase if phase is not Phase.UPDATE]
    written.append(notice_key(prefix, member))
    read = (published_key(prefix, phase) for phase in Phase if phase is not Phase.REVEAL)
    return replace(
        grant,
        messages=tuple(ObjectLocation(bucket, key) for key in written),
        phases=tuple(ObjectLocation(bucket, key) for key in read),
    )


def _open(series: SeriesSpec, pointer: Pointer) -> list[int]:
    """List the rounds to upload for. A late upload must be able to continue while one aggregates."""
    is_late = series.late_updates is not None and not pointer.has_ended
    if is_late or pointer.state is SeriesState.COLLECTING:
        return [*series.earlier_rounds(pointer.round), pointer.round]
    return []


def may_run_again(series: SeriesSpec, pointer: Pointer, member: str) -> list[int]:
    """List the rounds whose updates would count if the pointer's round failed and ran again."""
    has_succeeded = pointer.model is not None and pointer.model.key == series.output_key(
        pointer.round
    )
    if has_succeeded or pointer.state is SeriesState.FINISHED:
        return []
    if series.secure is not None:  # every attempt has its own masks
        return []
    if member in series.evaluators or not pointer.samples(member):
        return []
    numbers = [*series.earlier_rounds(pointer.round), pointer.round]
    return [number for number in numbers if not series.restarts.drops(number)]


def update_of(series: SeriesSpec, number: int, member: str) -> ObjectLocation:
    """Return the location of a member's update in a round."""
    bucket, prefix = series.updates_location(number)
    return ObjectLocation(bucket, update_key(prefix, member))


def published_objects(series: SeriesSpec, output: Bucket, pointer: Pointer) -> Grant:
    """Find the existing objects that every member may read. Raises StoreError."""
    if (model := pointer.model) is None:
        return Grant()
    best = None if pointer.best is None else pointer.best.key
    manifest = committed_manifest(output, model.key)
    names = dict.fromkeys([*(manifest.config if manifest else ()), *pointer.config])
    participants = manifest.participants if manifest else []
    folder = model.key[: model.key.rfind("/") + 1]
    config = {name: folder + name for name in names if is_config_path(name)}
    models = [key for key in (model.key, best) if key]
    recent = _recent_rounds(series, model.key)
    manifests = [key + MANIFEST_SUFFIX for key in (*models, *map(series.output_key, recent))]
    existing = _existing(output, [*models, *manifests, *config.values()])

    models = [key for key in models if key in existing]
    ended = [number for number in recent if series.output_key(number) + MANIFEST_SUFFIX in existing]
    patches = _patches(series, ended)
    existing |= _existing(output, patches)
    manifests = [key + MANIFEST_SUFFIX for key in (*models, *map(series.output_key, ended))]
    keys = [key for key in (*models, *manifests, *patches, *config.values()) if key in existing]
    config = {name: key for name, key in config.items() if key in existing}
    return Grant(
        reads=tuple(ObjectLocation(output.name, key) for key in dict.fromkeys(keys)),
        config=tuple((name, ObjectLocation(output.name, key)) for name, key in config.items()),
        best=ObjectLocation(output.name, best) if best and best in models else None,
        up_to=multipart_bytes(model.bytes, series.max_request_bytes),
        max_request_bytes=series.max_request_bytes,
        # Only the ETag of a multipart upload ends with a number of parts.
        completed=frozenset(update.key for update in participants if "-" in (update.etag or "")),
    )


def multipart_bytes(model_bytes: int, max_request_bytes: int | None = None) -> int | None:
    """Return the size to allow for in an update's multipart upload, or None for a single PUT."""
    up_to = _WIDEST * model_bytes
    may_exceed_limit = max_request_bytes is not None and up_to > max_request_bytes
    return up_to if may_exceed_limit or model_bytes >= _PARTS_FROM_BYTES else None


def _existing(output: Bucket, keys: Iterable[str]) -> set[str]:
    unique = list(dict.fromkeys(keys))
    infos = concurrently(output.stat, unique)
    return {key for key, info in zip(unique, infos, strict=True) if info is not None}


def _recent_rounds(series: SeriesSpec, model: str) -> range:
    """List the latest rounds, newest first. Their manifests tell a site if its update was used."""
    last = series.round_of(model)
    if last is None:
        return range(0)
    # A late site reads every round since its own, possibly some rounds after its update expired.
    reach = RECENT_ROUNDS + (series.late_updates.max_staleness if series.late_updates else 0)
    return range(last, max(series.first_round - 1, last - reach), -1)


def _patches(series: SeriesSpec, ended: Sequence[int]) -> list[str]:
    """Return the keys of the patches to offer, given the recent rounds that have a manifest."""
    if not series.compression:
        return []
    counted = [number for number in ended if not series.restarts.drops(number)]
    # Retention is about to delete the older patches.
    retained = series.retention.rounds if series.retention else None
    kept = min(RECENT_ROUNDS, retained or RECENT_ROUNDS)
    return [series.output_key(number) + PATCH_SUFFIX for number in counted[:kept]]
