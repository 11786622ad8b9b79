"""Reduce each model folder under a prefix to one client's update. Uses only the listing.

A library writes more than one weights file into a folder: Trainer adds checkpoints, diffusers adds
variants and components, PEFT adds adapters. Each would otherwise count as another client. Only the
names that libraries choose are interpreted, so files that clients name are always updates.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from gradsharding._coordinator.rounds.reading.collected import Rejection
from gradsharding.formats import quoted
from gradsharding.formats.names import (
    has_library_name,
    incomplete_reason,
    index_preference,
    is_candidate,
    is_index,
    is_library_piece,
    is_macos_metadata,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from gradsharding._shared.store import ObjectInfo

    Files = Mapping[str, ObjectInfo]
    Subfolders = Mapping[str, Sequence[ObjectInfo]]

MAX_DEPTH = 8
"""Folders below this depth are not interpreted, which bounds the cost of a listing."""

CONVERTIBLE = (".pt", ".pth", ".bin", ".ckpt", ".npz")
"""Suffixes of the files that ``upload`` converts. A round never parses them."""

CHECKPOINT = re.compile(r"(?:tmp-)?checkpoint-([0-9]{1,18})|last-checkpoint")
_PICKLED = re.compile(r"((diffusion_)?pytorch|adapter)_model(-[0-9]+-of-[0-9]+)?\.bin")
_TRAINING_STATE = re.compile(
    r"(optimizer|scheduler|scaler|sampler|training_args|rng_state)(_[0-9]+)?\.\w+"
)
_DENSE = re.compile(r"[1-9][0-9]*_Dense")
_COMPONENT = re.compile(
    r"unet|vae|vqvae|transformer|controlnet|safety_checker|(text|image)_encoder(_[0-9])?"
    r"|[0-9]+_(Transformer|Dense|LayerNorm|CNN|LSTM|WordEmbeddings|WeightedLayerPooling)"
)
_COMPONENT_LISTS = ("modules.json", "model_index.json")
"""The files in which sentence-transformers and diffusers list a model's subfolders."""


@dataclass(slots=True)
class Folders:
    """The objects under a prefix, sorted out.

    Attributes:
        kept: Objects that may be, or belong to, an update.
        rejected: One entry for each folder whose model cannot be one update.
        left_out: Keys of further weights in the folder of a client that has an update.
        convertible: Keys of files that may hold an update in an unsupported format.
    """

    kept: list[ObjectInfo] = field(default_factory=list)
    rejected: list[Rejection] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    convertible: list[str] = field(default_factory=list)

    def leave_out(self, objects: Iterable[ObjectInfo]) -> None:
        """Record those of the objects that would otherwise be updates."""
        self.left_out += [info.key for info in objects if is_candidate(info.key)]


def sort_out(objects: Iterable[ObjectInfo], prefix: str) -> Folders:
    """Sort out a complete listing of ``prefix``. The result does not depend on its order."""
    found = Folders()
    listed = [info for info in objects if not is_macos_metadata(info.key.removeprefix(prefix))]
    _visit(prefix, sorted(listed, key=lambda info: info.key), 0, found, in_model=False)
    found.left_out.sort()
    found.convertible.sort()
    return found


def _visit(
    folder: str, objects: Sequence[ObjectInfo], depth: int, found: Folders, *, in_model: bool
) -> None:
    if depth > MAX_DEPTH:
        found.kept += objects
        return
    own: dict[str, ObjectInfo] = {}
    subfolders: dict[str, list[ObjectInfo]] = {}
    for info in objects:
        name, slash, _ = info.key[len(folder) :].partition("/")
        if slash:
            subfolders.setdefault(name, []).append(info)
        else:
            own[name] = info
    models = [name for name, below in subfolders.items() if any(map(_is_weights, below))]
    has_weights = any(has_library_name(name) or is_library_piece(name) for name in own)
    checkpoints = [name for name in models if CHECKPOINT.fullmatch(name)]
    # Directly under the prefix, checkpoint-1 is a client's name unless Trainer wrote the prefix.
    if depth == 0:
        checkpoints = [
            name
            for name in checkpoints
            if has_weights and _contains(subfolders[name], f"{folder}{name}/trainer_state.json")
        ]
    others = sorted(set(models) - set(checkpoints))
    unused = set(checkpoints)
    if checkpoints and not (others or has_weights or any(map(_is_safetensors, own))):
        unused.remove(max(checkpoints, key=_step))
    if depth > 0:
        parts = _parts(folder, own, subfolders, others, has_weights, is_trainer=bool(checkpoints))
        if len(parts) > 1:
            used = [info for name in others for info in subfolders[name]]
            if _reject(folder, parts, [*own.values(), *used], found):
                return
        if has_weights:
            unused.update(others)
            in_model = True
        found.leave_out(own.pop(name) for name in _variants(own))
    found.kept += own.values()
    if not in_model:
        found.convertible += [info.key for name, info in own.items() if _is_convertible(name, own)]
    for name, below in subfolders.items():
        if name in unused:
            found.leave_out(below)
        else:
            _visit(f"{folder}{name}/", below, depth + 1, found, in_model=in_model)


def _parts(
    folder: str,
    own: Files,
    subfolders: Subfolders,
    models: Sequence[str],
    has_weights: bool,
    *,
    is_trainer: bool,
) -> list[str]:
    """Return the folders that together hold one model, or nothing if ``models`` are independent."""
    # A Dense layer always has weights and follows another module, even if they have not arrived.
    dense = [name for name in subfolders if _DENSE.fullmatch(name)]
    is_listed = any(name in own for name in _COMPONENT_LISTS)
    has_root = any(map(_is_weights, own.values())) or bool(dense and "config.json" in own)
    root = ["./"] if has_root else []
    components = {*dense, *filter(_COMPONENT.fullmatch, models)}
    if not has_weights:
        # PEFT writes one README.md for all of a model's adapters, and none into their folders.
        are_adapters = "README.md" in own and all(
            _contains(subfolders[name], f"{folder}{name}/adapter_config.json")
            and not _contains(subfolders[name], f"{folder}{name}/README.md")
            for name in models
        )
        if is_listed or is_trainer or are_adapters:
            components.update(models)
    elif is_listed:
        components.update(name for name in models if re.search(r"(^|_)[0-9]+_[A-Z]", name))
    return root + [f"{name}/" for name in sorted(components)]


def _reject(
    folder: str, parts: Sequence[str], objects: Sequence[ObjectInfo], found: Folders
) -> bool:
    """Reject a model of several parts under its first key. Return False if it has no update."""
    first = next((stored for stored in objects if _is_safetensors(stored.key)), None)
    if first is None:
        return False
    where = ", ".join(map(quoted, parts[:3])) + (", …" if len(parts) > 3 else "")
    found.rejected.append(
        Rejection(
            first.key,
            first.etag,
            f"the model in {quoted(folder)} has weights in {len(parts)} folders ({where}), but an "
            "update is one file or index: save the whole model with "
            "gradsharding.torch.save_update, or upload only the folder that was trained",
        )
    )
    return True


def _variants(own: Files) -> list[str]:
    """Return the names of all but the preferred weights file, and all but the preferred index."""
    named = sorted(filter(has_library_name, own), key=index_preference)
    whole = [name for name in named if not is_index(name)]
    return whole[1:] + [name for name in named if is_index(name)][1:]


def _is_weights(info: ObjectInfo) -> bool:
    name = info.key.rpartition("/")[2]
    return has_library_name(name) or is_library_piece(name) or bool(_PICKLED.fullmatch(name))


def _is_safetensors(key: str) -> bool:
    return ".safetensors" in key and (is_candidate(key) or incomplete_reason(key) is not None)


def _is_convertible(name: str, own: Files) -> bool:
    return (
        name.lower().endswith(CONVERTIBLE)
        and not _TRAINING_STATE.fullmatch(name)
        and f"{name.rpartition('.')[0]}.safetensors" not in own
    )


def _contains(objects: Iterable[ObjectInfo], key: str) -> bool:
    return any(info.key == key for info in objects)


def _step(checkpoint: str) -> int:
    """Return a checkpoint's step. The Hub's ``last-checkpoint`` copies a numbered one."""
    number = checkpoint.rpartition("-")[2]
    return int(number) if number.isdigit() else -1
