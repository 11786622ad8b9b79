"""Run ``gradsharding simulate`` as a user would, and find the processes that it has started."""

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

PATIENCE = 100
MARK = "TRIAL_OF_TEST"


class Desk:
    """A working directory. Closing it kills any ``simulate`` that still runs."""

    def __init__(self, folder, **variables):
        self.folder = folder
        self.environment = {
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            MARK: str(folder),
            **variables,
        }
        self._output = folder / "output"
        self._process = None

    def start(self, *arguments):
        with self._output.open("w") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "gradsharding", "simulate", *arguments],
                cwd=self.folder,
                env=self.environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        return self._process

    def simulate(self, *arguments, status=0, seconds=PATIENCE):
        """Run it to its end, and return what it has printed."""
        assert self.start(*arguments).wait(seconds) == status, self.output
        return self.output

    @property
    def output(self):
        return self._output.read_text()

    def wait_until(self, condition):
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline, self.output
            time.sleep(0.05)

    def processes(self):
        """Return the /proc folders of what was started here. A reducer has only our directory."""
        mark = f"{MARK}={self.folder}".encode()
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                is_here = (process / "cwd").readlink() == self.folder
                is_marked = mark in (process / "environ").read_bytes().split(b"\0")
                if (is_here or is_marked) and int(process.name) != os.getpid():
                    found.append(process)
        return found

    def close(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait()
