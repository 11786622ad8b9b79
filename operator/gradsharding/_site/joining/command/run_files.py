"""Give each run of a trainer or evaluation command its own file names, and collect what it wrote.

``join`` cannot stop every worker of an earlier run, for example one in a container or on another
machine. Such a worker writes to the names of its own run, which nothing reads any more.
"""

import os
import re
import secrets
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from gradsharding._site.federation.assignment import Assignment
from gradsharding._site.joining.command.trainer_output import SUFFIXES, TrainerOutput
from gradsharding._site.joining.workspace import Workspace
from gradsharding._site.model_files.file_errors import retry_if_stale
from gradsharding._site.model_files.filesystem import (
    intended_name,
    remove_at_once,
    remove_path,
    replace_file,
    replacing,
)

_RUN_FILE = re.compile(r"update\.run-[0-9a-f]{8}(\..+)")
_OWN_ENDINGS = {
    ".metrics.json",
    ".safetensors",
    ".safetensors.partial",
    ".safetensors.tmp",
    *SUFFIXES,
    *(f".safetensors{suffix}" for suffix in SUFFIXES),
}
"""What may be deleted. A trainer may name other files, such as its log, after the update."""

_CACHE_SECONDS = 90
"""How long a mount may hide a new file. NFS's default is at most 60 (``acdirmax`` in nfs(5))."""


class RunFiles:
    """The paths for one run. The constructor deletes the metrics and leftovers of earlier runs.

    A command may ignore them, and write to the workspace's fixed paths.

    Attributes:
        update: The value of ``GRADSHARDING_UPDATE``.
        metrics: The value of ``GRADSHARDING_METRICS``.
        settings: The value of ``GRADSHARDING_SETTINGS``.
    """

    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        # In the working directory itself, because trainers keep their state next to the update.
        stem = f"update.run-{secrets.token_hex(4)}"
        self.update = workspace.folder / f"{stem}.safetensors"
        self.metrics = workspace.folder / f"{stem}.metrics.json"
        self.settings = workspace.settings
        remove_path(workspace.metrics)
        for path in list(workspace.folder.iterdir()):
            intended = intended_name(path.name)  # each killed rank leaves a temporary file
            match = _RUN_FILE.fullmatch(intended or path.name)
            if (match and match[1] in _OWN_ENDINGS) or intended == workspace.update.name:
                with suppress(OSError):  # its writer may still be running, or be another user
                    remove_at_once(path)

    def write_settings(self, assignment: Assignment) -> None:
        """Write the round's settings. Each run gets a new file, since the last may have changed it."""
        with replacing(self.settings, sync=False) as file:
            file.write((assignment.settings_json or "{}").encode())

    def collect_metrics(self) -> Path:
        """Move any metrics of this run to the workspace's fixed path, and return that."""
        self._await_listed([self.metrics, self._workspace.metrics])
        if retry_if_stale(self.metrics.exists, self.metrics):
            remove_path(self._workspace.metrics)
            replace_file(self.metrics, self._workspace.metrics)
        return self._workspace.metrics

    def _await_listed(self, paths: list[Path]) -> None:
        """Wait for files from another machine: NFS can list one while it caches its absence."""
        folder = self._workspace.folder
        for _ in range(_CACHE_SECONDS):
            names = retry_if_stale(partial(os.listdir, folder), folder)
            if all(os.path.lexists(path) for path in paths if path.name in names):
                return
            time.sleep(1)


class TrainingFiles(RunFiles):
    """The paths for one run of the trainer. The constructor also deletes the previous update."""

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace)
        self._own = TrainerOutput(self.update, is_fresh=True)
        self._fixed = TrainerOutput(workspace.update)

    def collect_updates(self) -> list[Path]:
        """Return what the trainer wrote. A single update is first moved to the fixed path."""
        self._await_listed(self._own.paths + self._fixed.paths)
        return retry_if_stale(self._collect_updates, self.update)

    def _collect_updates(self) -> list[Path]:
        fixed = self._workspace.update
        written = self._own.written()
        if not written or fixed.exists():
            return written + self._fixed.written()
        if len(written) > 1:
            return written
        [update] = written
        # Uploads go by the suffix. It is appended, because update.pt may be the user's own file.
        target = fixed if update == self.update else fixed.with_name(fixed.name + update.suffix)
        remove_path(target)
        return [replace_file(update, target)]
