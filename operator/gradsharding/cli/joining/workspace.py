"""Maintain the working directory of ``gradsharding join``."""

from __future__ import annotations

import os
import shutil
from typing import TYPE_CHECKING

from gradsharding.api.validation import INDEX_SUFFIX, MODELS

if TYPE_CHECKING:
    from pathlib import Path

    from gradsharding.client import Downloaded

STATE = ".gradsharding-state"
"""The subfolder for the state of a compressed series."""

_MARKER = ".gradsharding"
"""Marks a model folder whose files ``join`` may replace and delete."""


class Workspace:
    """The files that ``join`` and its trainer exchange.

    Attributes:
        model: The downloaded model: a file, or a folder if it has several files.
        model_folder: The same weights under the name that their library expects, with the config.
        update: Where the trainer writes its update.
        metrics: Where the trainer may write its metrics.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.model, self.update = folder / "model.safetensors", folder / "update.safetensors"
        self.metrics = folder / "update.metrics.json"
        usual = folder / "model"
        is_foreign = usual.is_file() or (any(usual.glob("*")) and not (usual / _MARKER).exists())
        self.model_folder = folder / "gradsharding-model" if is_foreign else usual

    def prepare_download(self, key: str) -> None:
        """Create the model folder, and remove a model file that is in the way of a folder."""
        self.model_folder.mkdir(exist_ok=True)
        (self.model_folder / _MARKER).touch()
        if key.endswith(INDEX_SUFFIX) != self.model.is_dir():
            _remove(self.model)

    def assemble(self, done: Downloaded) -> None:
        """Link a downloaded model into the model folder, and remove those of earlier models.

        Config files are kept if the model has none of its own.
        """
        folder, keep = self.model_folder, {_MARKER, *done.config}
        for path in list(folder.rglob("*")):
            is_replaced = done.config and path.relative_to(folder).as_posix() not in keep
            if path.is_file() and (is_replaced or path.name.endswith(MODELS)):
                path.unlink()
        if not self.model.is_dir():
            _link(self.model, folder / f"{_weights_stem(folder)}.safetensors")
            return
        for path in list(self.model.iterdir()):
            if path.name.endswith(MODELS) and path.name not in done.files:
                path.unlink()
        *pieces, index = done.files
        for name in (*pieces, *done.config):
            if (self.model / name).is_file():
                _link(self.model / name, folder / name)
        _link(self.model / index, folder / f"{_weights_stem(folder)}{INDEX_SUFFIX}")

    def clear_metrics(self) -> None:
        """Delete the metrics of an earlier run of the trainer."""
        _remove(self.metrics)


def _weights_stem(folder: Path) -> str:
    """Return the name under which the library that wrote a folder's config looks for weights."""
    config = folder / "config.json"
    if (folder / "adapter_config.json").is_file():
        return "adapter_model"
    if config.is_file():
        is_diffusers = b'"_diffusers_version"' in config.read_bytes()
        return "diffusion_pytorch_model" if is_diffusers else "model"
    return "open_clip_model" if (folder / "open_clip_config.json").is_file() else "model"


def _link(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)
    try:
        os.link(source, target)
    except OSError:  # FAT and some network file systems have no hard links
        shutil.copyfile(source, target)


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)
