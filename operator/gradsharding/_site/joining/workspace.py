"""Maintain the working directory of ``gradsharding join``."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from typing import TYPE_CHECKING

from gradsharding._shared.documents.keys import INDEX_SUFFIX, MODELS
from gradsharding._site.joining.errors import SetupError
from gradsharding._site.joining.events import OnEvent, Problem, TrainerFolderMoved, ignore
from gradsharding._site.model_files.filesystem import (
    LockHeld,
    best_available_lock,
    explain_full_disk,
    remove_path,
    replace_file,
    replacing,
    sha256_of,
)
from gradsharding._site.model_files.libraries import library_stem
from gradsharding_reducer.presence import exists

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from gradsharding._site.transport.download import Downloaded
    from gradsharding.api.pointer import Pointer

STATE = ".gradsharding-state"
"""The subfolder for the state of a series, such as a copy of the model and the config files' hashes."""

_MARKER = ".gradsharding"
"""Marks a model folder whose files ``join`` may replace and delete, like the model next to it.

It names the series that they came from. Earlier releases left it empty, and the first wrote none.
"""

_LOCK = ".gradsharding-lock"

_TRAINER = "trainer"
"""A function's own subfolder, because the site replaces files such as ``model.safetensors``."""

_TRAINER_SERIES = ".gradsharding-trainer"
"""Names the instance of the series for which that subfolder was last used."""

_TRAINED = ".gradsharding-trained"
"""Names the instance of the series for which a function or an app last returned weights."""


class Workspace:
    """The files that ``join`` and its trainer exchange.

    Args:
        folder: The working directory.
        series: The location of the series' pointer.
        shard_size: The size of the shards in which the trainer gets each model, if any.

    Attributes:
        folder: The working directory.
        series: The location of the series' pointer.
        shard_size: The size of the shards in which the trainer gets each model, if any.
        model: The downloaded model: a file, or a folder if it has several files or shards.
        model_folder: The same weights under the name that their library expects, with the config.
        update: Where the trainer's update ends up. A trainer may also write it there itself.
        metrics: The same for the metrics of the trainer or evaluation command.
        settings: The round's settings for the trainer and the evaluation command.
    """

    def __init__(self, folder: Path, series: str, shard_size: int | None = None) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)  # it will hold the raw update
        self._owns_model = False
        self.folder = folder
        self.series = series
        self.shard_size = shard_size
        self._mark = json.dumps({"series": series}).encode()
        self.model = folder / "model.safetensors"
        self.update = folder / "update.safetensors"
        self.metrics = folder / "update.metrics.json"
        self.settings = folder / ".gradsharding-settings.json"  # settings.json may be the user's
        usual, other = self._model_folders = folder / "model", folder / "gradsharding-model"
        is_foreign = usual.is_file() or (any(usual.glob("*")) and not (usual / _MARKER).exists())
        self.model_folder = other if is_foreign else usual

    @contextmanager
    def claimed(
        self, poll: Callable[[], Pointer | None], on_event: OnEvent = ignore
    ) -> Iterator[None]:
        """Lock the folder. ``poll`` reads the pointer, if that is needed to recognize a model.

        Raises:
            SetupError: Another ``join`` is using the folder, or it holds the user's own model.
        """
        with ExitStack() as stack:
            try:
                has_locks = stack.enter_context(best_available_lock(self.folder / _LOCK))
            except LockHeld:
                raise SetupError(
                    f"another gradsharding join is using the working directory {self.folder}. "
                    "Give each client of each series its own with --dir."
                ) from None
            if not has_locks:
                message = (
                    f"the file system of {self.folder} has no locks: make sure that no join on "
                    "another machine uses this directory"
                )
                on_event(Problem(message))
            # The first release wrote no marker. It left an update, unless it was stopped while
            # training on the series' model.
            is_unknown = os.path.lexists(self.model) and not self._marks()
            if is_unknown and not self.update.exists() and not _is_current(self.model, poll()):
                raise SetupError(
                    f"{self.model} was not downloaded by join, which would replace it. "
                    "Move it, or choose another working directory with --dir."
                )
            yield

    def prepare_download(self, key: str) -> Path | None:
        """Create the model folder, and remove a model file that is in the way of a folder.

        Returns the folder to which a model of another series or of unknown origin was moved, if any.
        """
        kept = None if self._owns_model else self._move_earlier_model()
        self._owns_model = True
        self.model_folder.mkdir(exist_ok=True)
        if self._marks().get(self.model_folder) != self._mark:
            (self.model_folder / _MARKER).write_bytes(self._mark)
        is_folder = self.is_folder(key)
        if is_folder != self.model.is_dir():
            remove_path(self.model)
        if is_folder:  # an interrupted download of one file would never be resumed
            for suffix in (".partial", ".partial.journal"):
                remove_path(self.model.with_name(self.model.name + suffix))
        return kept

    def is_folder(self, key: str) -> bool:
        """Check whether the model with this key is downloaded as several files."""
        return key.endswith(INDEX_SUFFIX) or self.shard_size is not None

    def spare_for_update(self) -> Path | None:
        """Return a file that a function's update may overwrite. Only a trial has any."""
        return None

    def assemble(self, done: Downloaded, *, is_secure: bool = False) -> None:
        """Link a downloaded model into the model folder, and remove those of earlier models.

        Config files are kept if the model has none of its own, except at a secure site, whose
        masks would not cover them.
        """
        folder = self.model_folder
        keep = {_MARKER, *done.config}
        replaces_config = is_secure or bool(done.config)
        for path in list(folder.rglob("*")):
            is_replaced = replaces_config and path.relative_to(folder).as_posix() not in keep
            if path.is_file() and (is_replaced or path.name.endswith(MODELS)):
                remove_path(path)
        if not self.model.is_dir():
            _link(self.model, folder / f"{library_stem(folder)}.safetensors")
            return
        if done.stored_header is not None:
            self._link_shards(done)
            return
        for path in list(self.model.iterdir()):
            if path.name.endswith(MODELS) and path.name not in done.files:
                remove_path(path)
        *pieces, index = done.files
        for name in (*pieces, *done.config):
            if (self.model / name).is_file():
                _link(self.model / name, folder / name)
        _link(self.model / index, folder / f"{library_stem(folder)}{INDEX_SUFFIX}")

    def trainer_folder(self, pointer: Pointer, on_event: OnEvent) -> Path:
        """Create a function's ``site.directory``. That of an earlier series is moved aside."""
        folder = self.folder.absolute() / _TRAINER
        marker = self.folder / _TRAINER_SERIES
        # The masks cover only the roster, so a coordinator could give one site another instance.
        instance = (pointer.roster.id if pointer.roster else pointer.instance or "").encode()
        earlier = marker.read_bytes() if exists(marker) else None
        if instance and earlier not in (None, instance) and any(folder.glob("*")):
            on_event(TrainerFolderMoved(self._move_aside([folder])))
        folder.mkdir(exist_ok=True)
        if earlier != instance:
            with replacing(marker) as file:
                file.write(instance)
        return folder

    def record_result(self, pointer: Pointer) -> bool:
        """Note that the trainer has returned weights. Returns whether they are the series' first."""
        marker = self.folder / _TRAINED
        instance = (pointer.instance or "").encode()
        with suppress(OSError):  # at worst, a warning is repeated
            if exists(marker) and marker.read_bytes() == instance:
                return False
            marker.write_bytes(instance)
        return True

    def remove_models(self) -> None:
        """Delete the model and the update, which an idle site of a trial has no use for."""
        for path in (self.model, self.update, *self.model_folder.glob("*")):
            if path.name.endswith(MODELS):
                remove_path(path)

    def _link_shards(self, done: Downloaded) -> None:
        """Give both folders the shards and the config, as for a model of several files."""
        for path in list(self.model.iterdir()):
            if path.name not in done.files:
                remove_path(path)
        for name in done.config:
            if (self.model_folder / name).is_file():
                _link(self.model_folder / name, self.model / name)
        *shards, last = done.files
        for name in shards:
            _link(self.model / name, self.model_folder / name)
        # The download may have named it after the config of an earlier model, which is gone now.
        suffix = INDEX_SUFFIX if last.endswith(INDEX_SUFFIX) else ".safetensors"
        _link(self.model / last, self.model_folder / f"{library_stem(self.model_folder)}{suffix}")

    def _move_earlier_model(self) -> Path | None:
        # It may be the user's only copy, and its config files would not fit the new weights.
        marks = self._marks()
        earlier = [folder for folder, mark in marks.items() if mark not in (b"", self._mark)]
        if os.path.lexists(self.model) and (earlier or not marks):
            earlier.insert(0, self.model)  # first, because it is unmarked once the folders are gone
        if not earlier:
            return None
        return self._move_aside(earlier)

    def _move_aside(self, paths: list[Path]) -> Path:
        names = (self.folder / f"previous-{number}" for number in count(1))
        kept = next(name for name in names if not os.path.lexists(name))
        kept.mkdir()
        for path in paths:
            replace_file(path, kept / path.name)
        return kept

    def _marks(self) -> dict[Path, bytes]:
        """Read the marker of each model folder that has one."""
        markers = (folder / _MARKER for folder in self._model_folders)
        return {marker.parent: marker.read_bytes() for marker in markers if marker.is_file()}


def _is_current(file: Path, pointer: Pointer | None) -> bool:
    """Check whether a file is the pointer's model, as far as the pointer's checksums show."""
    model = None if pointer is None else pointer.model
    if model is None or not file.is_file() or file.stat().st_size != model.bytes:
        return False
    with file.open("rb") as opened:
        md5 = hashlib.file_digest(opened, lambda: hashlib.md5(usedforsecurity=False))
    return md5.hexdigest() == model.etag or sha256_of(file) == model.sha256


def _link(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    remove_path(target)
    try:
        os.link(source, target)
    except OSError:  # FAT and some network file systems have no hard links
        with explain_full_disk(target, "for a copy of the model", needed=source.stat().st_size):
            shutil.copyfile(source, target)
