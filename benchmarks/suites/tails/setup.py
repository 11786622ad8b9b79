"""Start a store that can be starved, and build interpreters with and without the watchdog."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import threading
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from harness.backend import BUCKET, ROOT
from suites.rounds.revisions import interpreter

from gradsharding.store.embedded import EmbeddedStore, find_weed

if TYPE_CHECKING:
    from collections.abc import Iterator

_STOPPED_SECONDS = (0.5, 4.0)
_RUNNING_SECONDS = (0.5, 1.5)

_DISABLE_WATCHDOG = (
    "import gradsharding_reducer.network.watchdog as w; "
    "w.Attempt.watch = w.Sampler._ensure_thread = lambda *_: None\n"
)
_CHECK_DISABLED = """
import threading
from gradsharding_reducer.network.watchdog import Watchdog
Watchdog().begin(0, is_upload=False, repeats=0)
assert threading.active_count() == 1, "the watchdog is still running"
"""


class Setup(NamedTuple):
    """A store with an empty bucket. ``pythons`` is indexed by whether the watchdog runs."""

    folder: Path
    store: EmbeddedStore
    store_pid: int
    pythons: dict[bool, str]

    @contextlib.contextmanager
    def starved(self) -> Iterator[None]:
        """Stop and continue the store's process at irregular times."""
        ended = threading.Event()
        generator = random.Random(0)

        def starve() -> None:
            while not ended.wait(generator.uniform(*_RUNNING_SECONDS)):
                os.kill(self.store_pid, signal.SIGSTOP)
                ended.wait(generator.uniform(*_STOPPED_SECONDS))
                os.kill(self.store_pid, signal.SIGCONT)

        thread = threading.Thread(target=starve)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()


@contextlib.contextmanager
def set_up(folder: Path) -> Iterator[Setup]:
    """Create everything in ``folder``, and stop the store on exit."""
    pythons = {
        True: interpreter(ROOT, folder / "watched"),
        False: _without_watchdog(folder / "unwatched"),
    }
    pid_file = folder / "store.pid"
    program = folder / "weed.sh"
    program.write_text(f"#!/bin/sh\necho $$ > '{pid_file}'\nexec '{find_weed()}' \"$@\"\n")
    program.chmod(0o700)
    with EmbeddedStore.start(folder / "store", program=program) as store:
        store.create_bucket(BUCKET)
        yield Setup(folder, store, int(pid_file.read_text()), pythons)


def _without_watchdog(directory: Path) -> str:
    """Patch the product at startup, which also reaches the reducers that it starts."""
    python = interpreter(ROOT, directory)
    (paths,) = directory.glob("lib/*/site-packages/source.pth")
    paths.write_text(paths.read_text() + _DISABLE_WATCHDOG)
    subprocess.run([python, "-I", "-c", _CHECK_DISABLED], check=True)
    return python
