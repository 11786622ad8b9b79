"""Find the model in a folder that a library wrote, and account for all other weights in it."""

import json
import os
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from gradsharding._site.transport.sources.conversion import (
    CONVERTED_SUFFIXES,
    PICKLE_INDEX,
    SHARD,
    listed_files,
)
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import foreign, quoted
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.pooling import POOLING_GLOB, pooling_of
from gradsharding.formats.model_config import (
    CONFIG_FILES,
    POOLING,
    check_config_size,
    config_mark,
    meaning_of,
)
from gradsharding.formats.names import INDEX_NAME, INDEX_NAMES, MLX_ADAPTER
from gradsharding_reducer.presence import is_file

_LIBRARY_FILES = (
    ("model.safetensors", "pytorch_model.bin"),
    ("adapter_model.safetensors", "adapter_model.bin"),
    ("diffusion_pytorch_model.safetensors", "diffusion_pytorch_model.bin"),
)
"""The weights of transformers, PEFT and diffusers, in both formats. Each row is another model."""

_USABLE_SUFFIXES = (".safetensors", ".npy", *CONVERTED_SUFFIXES)
_WEIGHT_SUFFIXES = (*_USABLE_SUFFIXES, ".h5", ".keras", ".msgpack", ".onnx", ".gguf", ".ot")
_TRAINING_STATE = re.compile(
    r"(optimizer|scheduler|scaler|sampler|rng_state|training_args)(_\d+)?\.(pt|pth|bin)"
)
"""Files of Trainer and Accelerate that hold no weights."""
_HIDDEN = re.compile(r"\..*", re.DOTALL)
_CHECKPOINT = re.compile(r"checkpoint-([0-9]+)")
_MLX_CHECKPOINT = re.compile(rf"[0-9]+_{re.escape(MLX_ADAPTER)}")
_NUMBERED = re.compile(r"(.*)-[0-9]+-of-([0-9]+)(\..*)")
_SAFETENSORS_INDEX = re.compile(r"\.safetensors\.index(\.[\w-]+)?\.json$")
_MODULE_FOLDER = re.compile(r"[0-9]{1,2}_[A-Z]")
"""The folder name of a sentence-transformers module, such as ``2_Dense``."""


@dataclass(frozen=True, slots=True)
class ModelFolder:
    """The weights to upload from a folder: one file or an index. ``warnings`` name the others."""

    weights: Path
    warnings: tuple[ModelWarning, ...]

    @property
    def is_multi_file(self) -> bool:
        """Whether the weights are stored as several files. Converted ones become a single file."""
        return is_safetensors_index(self.weights)


def is_safetensors_index(path: Path) -> bool:
    """Check whether a path is named like the index of a checkpoint of safetensors files."""
    return _SAFETENSORS_INDEX.search(path.name) is not None


def find_model(folder: Path) -> ModelFolder:
    """Select the weights of the model in a folder.

    Raises:
        UpdateError: The folder holds no model or several, or part of the model is in a subfolder.
    """
    # On network shares and exFAT disks, macOS keeps a file's extended attributes in "._<name>".
    entries = [path for path in sorted(folder.iterdir()) if not path.name.startswith("._")]
    names = [path.name for path in entries if is_file(path)]
    nested = {
        path.name: files
        for path in entries
        if path.is_dir() and not path.name.startswith(".") and (files := _weights_below(path))
    }
    _check_whole(folder, names, nested)
    chosen = _choose(folder, names)
    if chosen is None:
        weights = [*filter(_holds_weights, names), *chain.from_iterable(nested.values())]
        if not any(name.lower().endswith(_USABLE_SUFFIXES) for name in weights):
            foreign.check_folder(folder)
        raise _no_model(folder, names, nested)
    is_index = chosen.endswith(".json")
    used = {chosen, *(listed_files(folder / chosen) if is_index else ())}
    left_out = [name for name in names if _holds_weights(name) and not _is_covered(name, used)]
    for subfolder, files in nested.items():
        left_out += [f"{subfolder}/"] if _CHECKPOINT.fullmatch(subfolder) else files
    warning = ModelWarning(
        WarningCode.FILES_LEFT_OUT,
        f"the update is {quoted(chosen)}; other weights in its folder are left out: "
        f"{listed(left_out, 8)}. To use one of them instead, upload it by its own path.",
    )
    return ModelFolder(folder / chosen, (warning,) if left_out else ())


def config_metadata(folder: Path) -> dict[str, str]:
    """Return the metadata for the config fields that change what the folder's tensors mean.

    Raises:
        UpdateError: A config file is invalid.
    """
    paths = [folder / name for name in CONFIG_FILES if is_file(folder / name)]
    for path in paths:
        check_config_size(path.name, path.stat().st_size)
    metadata = config_mark(meaning_of({path.name: path.read_bytes() for path in paths}))
    for path in sorted(folder.glob(POOLING_GLOB))[:1]:
        if is_file(path) and (pooling := pooling_of(path.read_bytes())):
            metadata[POOLING] = pooling
    return metadata


def _holds_weights(name: str) -> bool:
    return (
        name.lower().endswith(_WEIGHT_SUFFIXES)
        and not name.startswith("._")
        and not _TRAINING_STATE.fullmatch(name)
    )


def _is_covered(name: str, used: Collection[str]) -> bool:
    """Check whether a file is used, or is an earlier save of the same model in more or fewer files."""
    ours = _NUMBERED.fullmatch(name)
    return name in used or any(
        ours and theirs and ours.group(1, 3) == theirs.group(1, 3) and ours[2] != theirs[2]
        for theirs in map(_NUMBERED.fullmatch, used)
    )


def files_below(folder: Path, skipped: re.Pattern[str] = _HIDDEN) -> dict[str, Path]:
    """List the files at any depth by sorted relative path, except those in ``skipped`` folders."""
    found: list[Path] = []
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not skipped.fullmatch(name)]
        found += [Path(parent, name) for name in names]
    return dict(sorted((path.relative_to(folder).as_posix(), path) for path in found))


def _weights_below(subfolder: Path) -> list[str]:
    """List the weight files at any depth, by paths that start with the subfolder's name."""
    files = files_below(subfolder).items()
    return [f"{subfolder.name}/{name}" for name, path in files if _holds_weights(path.name)]


def _choose(folder: Path, names: Sequence[str]) -> str | None:
    """Return the name of the model's file or index, preferring safetensors and standard names."""
    rows = [
        [name for name in names if name.removesuffix(".index.json") in row]
        for row in _LIBRARY_FILES
    ]
    # A pickle next to a safetensors file of another library is only named as left out.
    safe = [[name for name in row if ".safetensors" in name] for row in rows]
    models = [row[0] for row in (safe if any(safe) else rows) if row]
    if len(models) > 1:
        raise UpdateError(
            f"the folder {folder} holds several models ({listed(models, 8)}): "
            "save the one that you trained into an empty folder"
        )
    files = [name for name in names if _holds_weights(name)]
    single = [name for name, _ in _LIBRARY_FILES if name in names]
    # Saving one file over a sharded model deletes the shards but leaves their index.
    indexes = [
        name
        for name in INDEX_NAMES
        if name in names and (not single or listed_files(folder / name).keys() & set(names))
    ]
    superseded = set(filter(_MLX_CHECKPOINT.fullmatch, names)) if MLX_ADAPTER in names else set()
    for candidates in (
        indexes[:1],
        single,
        [name for name in names if _SAFETENSORS_INDEX.search(name)],
        [name for name in files if name.endswith(".safetensors") and name not in superseded],
        [name for _, name in _LIBRARY_FILES if name in names],
        [name for name in names if name.endswith(PICKLE_INDEX)],
        [name for name in files if name.lower().endswith(CONVERTED_SUFFIXES)],
    ):
        if candidates:
            is_whole = len(candidates) == 1 and not SHARD.search(candidates[0])
            return candidates[0] if is_whole else None
    return None


def _check_whole(folder: Path, names: Collection[str], nested: dict[str, list[str]]) -> None:
    """Raise UpdateError if a subfolder holds a part of the model, which one update cannot keep."""
    subfolders = [name for name in nested if not _CHECKPOINT.fullmatch(name)]
    modules = _module_folders(folder)
    if parts := [name for name in subfolders if name in modules or _MODULE_FOLDER.match(name)]:
        raise UpdateError(
            f"the folder {folder} keeps part of its sentence-transformers model in "
            f"{listed([file for name in parts for file in nested[name]], 8)}: write the whole model "
            "as one file with gradsharding.torch.save_update(model, ...), and upload that"
        )
    if "model_index.json" in names and subfolders:
        raise UpdateError(
            f"the folder {folder} is a diffusers pipeline with weights in {listed(subfolders, 8)}: "
            "upload the folder of the component that you trained, and use one round per component"
        )
    adapters = [
        name for name in subfolders if any(f"{name}/adapter_model" in path for path in nested[name])
    ]
    if adapters and any(name.startswith("adapter_model") for name in names):
        raise UpdateError(
            f"the folder {folder} holds further PEFT adapters in {listed(adapters, 8)}: save one per "
            "folder with save_pretrained(selected_adapters=[...]), and use one round per adapter"
        )


def _module_folders(folder: Path) -> set[str]:
    """Return the subfolders that the ``modules.json`` of sentence-transformers lists."""
    try:
        modules = json.loads((folder / "modules.json").read_bytes())
        return {module["path"].partition("/")[0] for module in modules}
    except OSError, ValueError, TypeError, KeyError, AttributeError:
        return set()
    except RecursionError:
        raise UpdateError(
            f"{folder / 'modules.json'} is nested too deeply: save the model again"
        ) from None


def _no_model(folder: Path, names: Sequence[str], nested: dict[str, list[str]]) -> UpdateError:
    files = [name for name in names if _holds_weights(name)]
    steps = {int(match[1]): name for name in nested if (match := _CHECKPOINT.fullmatch(name))}
    if shards := [name for name in files if SHARD.search(name)]:
        problem = f"has no {INDEX_NAME} for {listed(shards, 8)}: save the model into it again"
    elif steps and not files:
        problem = (
            f"has checkpoints but no final model: upload the latest, {folder / steps[max(steps)]}, "
            "or call trainer.save_model() first"
        )
    elif found := [*files, *(f"{name}/" for name in nested)]:
        problem = (
            f"has no {INDEX_NAME} and no single model file that can be uploaded: "
            f"specify the file or subfolder of the model (found {listed(found, 8)})"
        )
    else:
        problem = f"has no {INDEX_NAME} and no file with weights: save the model into it"
    return UpdateError(f"the folder {folder} {problem}")
