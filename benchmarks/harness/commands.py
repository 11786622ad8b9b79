"""Run the commands that users type, against the embedded store."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from gradsharding._shared.store.embedded import EmbeddedStore


def environment_for(store: EmbeddedStore) -> dict[str, str]:
    """Return this process's environment, with the store as its only AWS settings."""
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith("AWS_")},
        "AWS_ENDPOINT_URL": store.endpoint,
        "AWS_ACCESS_KEY_ID": store.access_key,
        "AWS_SECRET_ACCESS_KEY": store.secret_key,
    }


class Commands(contextlib.ExitStack):
    """Runs ``gradsharding`` in a folder, and stops the remaining processes on exit."""

    def __init__(self, store: EmbeddedStore, folder: Path, python: str = sys.executable) -> None:
        super().__init__()
        self._python = python
        self._folder = folder
        self._logs: dict[subprocess.Popen[bytes], Path] = {}
        self._environment = environment_for(store)

    def start(
        self, *arguments: str, variables: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a command, with its output in a log file. ``variables`` extend its environment."""
        log = self._folder / f"{len(self._logs)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                [self._python, "-m", "gradsharding", *arguments],
                cwd=self._folder,
                env={**self._environment, **(variables or {})},
                stdout=output,
                stderr=output,
            )
        self.enter_context(process)
        self.callback(process.terminate)
        self._logs[process] = log
        return process

    def check(self) -> bool:
        """Return whether any process is running. Exits with its output if one has failed."""
        for process, log in self._logs.items():
            if process.poll():
                raise SystemExit(f"A command of the series failed:\n{log.read_text()}")
        return any(process.returncode is None for process in self._logs)

    def output(self, process: subprocess.Popen[bytes]) -> str:
        """Return what a process has printed so far."""
        return self._logs[process].read_text()

    def run(self, *arguments: str) -> str:
        """Run a command to its end, and return what it printed."""
        process = self.start(*arguments)
        process.wait()
        self.check()
        return self.output(process)
