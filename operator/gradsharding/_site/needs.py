"""Calculate the disk space and traffic of a site that runs ``join``.

The steps below list the large files that exist together. They follow ``joining/`` and
``federation/transfers/``, and a test compares them with the files of real rounds. Headers and
config files are left out, so a figure is slightly too low rather than too high.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from gradsharding.formats import tensor_roles
from gradsharding.formats.metadata.encoding import chosen_encodings
from gradsharding.formats.metadata.masked import masked_tensors
from gradsharding.formats.selection import TensorPatterns
from gradsharding_reducer.task import DTYPES, FLOATS, QUANTIZATIONS, stored_bytes

if TYPE_CHECKING:
    from collections.abc import Sequence

    TensorKind = tuple[str, str, tuple[int, ...]]
    """A tensor's name, safetensors dtype and shape."""

_ALL = TensorPatterns()


@dataclass(frozen=True, slots=True)
class SeriesKind:
    """The settings of a series that decide what a site keeps and sends.

    Attributes:
        compression: ``Int8``, ``Int4``, ``Int1`` or None.
        is_late: Whether the series takes late updates.
        is_secure: Whether it uses secure aggregation.
        selection: The tensors that it aggregates.
        buffers: The patterns of normalization statistics, or None for the default names.
        has_base: Whether each model is made from the last. Otherwise it has only what updates have.
    """

    compression: str | None = None
    is_late: bool = False
    is_secure: bool = False
    selection: TensorPatterns = _ALL
    buffers: Sequence[str] | None = None
    has_base: bool = True


@dataclass(frozen=True, slots=True)
class SiteNeeds:
    """What a series takes of one site, in bytes.

    Attributes:
        disk: The peak size of the working directory, including the state folder.
        working_directory: The peak size without the state folder.
        state_folder: The peak size of the state folder. The two peaks need not coincide.
        upload: The size of the update in each round.
        download: The size of the model or patch in each round. The first download is the model.
    """

    disk: int
    working_directory: int
    state_folder: int
    upload: int
    download: int


class LocalBytes(NamedTuple):
    """The size of the tensors that a site keeps local, and of those that the model lacks."""

    kept: int = 0
    added: int = 0


_NO_LOCAL = LocalBytes()


class _Step(NamedTuple):
    """The bytes in the working directory and in the state folder at one moment."""

    working: int
    state: int


class _Delta(NamedTuple):
    """The sizes of a site's delta, of the residual that it leaves, and of the round's patch."""

    update: int
    residual: int
    patch: int


def site_needs(
    model_bytes: int,
    tensors: Sequence[TensorKind] | None,
    kind: SeriesKind,
    *,
    rounds: int = 2,
    trainer_bytes: int | None = None,
    local: LocalBytes = _NO_LOCAL,
) -> SiteNeeds:
    """Calculate a site's peak disk space and its traffic per round.

    Args:
        model_bytes: The size of the model.
        tensors: The model's tensors, or None if its header is unknown.
        kind: The kind of series.
        rounds: The rounds that the site has yet to train. More than two need no more space.
        trainer_bytes: The size of the trainer's update. By default, that of the selected tensors.
        local: What ``--keep-local`` adds. ``trainer_bytes`` does not include it.
    """
    tensors = _known_or_assumed(model_bytes, tensors, kind)
    if trainer_bytes is None:
        trainer_bytes = _size(_selected(tensors, kind))
    model = model_bytes
    download = model
    next_model = model
    if not kind.has_base:
        download = trainer_bytes
        next_model = trainer_bytes + local.kept - local.added
    # The previous model and update stay until the next model is complete.
    downloading = model + trainer_bytes + next_model
    uploading = model + trainer_bytes
    # Local tensors are in the update and in their own file. After training, that has a successor.
    downloading += local.added + 2 * local.kept
    uploading += local.added + 3 * local.kept
    if kind.is_secure:
        masked = masked_tensors(tensors, kind.selection.takes, kind.buffers)
        upload = _size([(tensor.name, tensor.word, tensor.shape) for tensor in masked])
        # The base of the last round is deleted before the final model arrives.
        copies = 2 if rounds > 1 else 1
        steps = [_Step(downloading, copies * model), _Step(uploading, model + upload)]
    elif kind.compression is not None:
        delta = _delta(tensors, kind)
        upload = delta.update
        download = delta.patch
        # The old copy of the model stays as the spare file, which any next residual overwrites.
        spare = max(model, delta.residual)
        steps = [
            _Step(downloading, 2 * model + delta.residual + delta.patch),
            _Step(uploading, model + delta.residual + spare + upload),
        ]
    elif kind.is_late:
        upload = _delta(tensors, kind).update
        steps = [_Step(downloading, model), _Step(uploading, model + upload)]
    else:
        upload = trainer_bytes
        steps = [_Step(downloading, 0), _Step(uploading, 0)]
    if rounds == 0:  # only the final model is left to download
        steps = [_Step(model + local.added + local.kept, model if kind.is_secure else 0)]
    return SiteNeeds(
        disk=max(step.working + step.state for step in steps),
        working_directory=max(step.working for step in steps),
        state_folder=max(step.state for step in steps),
        upload=upload,
        download=download,
    )


def half_precision_bytes(
    model_bytes: int, tensors: Sequence[TensorKind] | None, kind: SeriesKind
) -> int:
    """Return the size of an update whose trainer saves all floats with 16 bits."""
    selected = _selected(_known_or_assumed(model_bytes, tensors, kind), kind)
    return _size(
        [(name, "BF16" if dtype in FLOATS else dtype, shape) for name, dtype, shape in selected]
    )


def excluded_bytes(tensors: Sequence[TensorKind], kind: SeriesKind) -> int:
    """Return the size of the tensors that the series does not aggregate."""
    return _size(tensors) - _size(_selected(tensors, kind))


def _known_or_assumed(
    model_bytes: int, tensors: Sequence[TensorKind] | None, kind: SeriesKind
) -> Sequence[TensorKind]:
    """Replace unknown tensors with F32 values, or with none if the series may select few."""
    if tensors is not None:
        return tensors
    if kind.selection.include or kind.selection.exclude:
        return []
    return [("weight", "F32", (model_bytes // DTYPES["F32"],))]


def _delta(tensors: Sequence[TensorKind], kind: SeriesKind) -> _Delta:
    packed = tensor_roles.quantized(tensors)
    statistics = tensor_roles.statistics((name for name, _, _ in tensors), kind.buffers)
    selected = _selected(tensors, kind)
    encodings = {}
    if kind.compression is not None:
        encodings = chosen_encodings(selected, kind.compression.lower(), packed | statistics)
    update = residual = patch = 0
    for name, dtype, shape in selected:
        elements = math.prod(shape)
        if name in encodings:
            encoded = stored_bytes(encodings[name].encoding, elements)
            update += encoded
            patch += encoded
            if QUANTIZATIONS[encodings[name].encoding].keeps_residual:
                residual += elements * DTYPES["F32"]
            continue
        width = DTYPES[dtype]
        patch += elements * width
        if dtype in FLOATS and name not in packed:
            width = max(width, DTYPES["F32"])
        update += elements * width
    return _Delta(update, residual, patch)


def _selected(tensors: Sequence[TensorKind], kind: SeriesKind) -> list[TensorKind]:
    return [tensor for tensor in tensors if kind.selection.takes(tensor[0])]


def _size(tensors: Sequence[TensorKind]) -> int:
    return sum(DTYPES[dtype] * math.prod(shape) for _, dtype, shape in tensors)
