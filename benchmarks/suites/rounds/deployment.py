"""The processes and links of one system's run."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import time
from pathlib import Path
from typing import TYPE_CHECKING

from baselines.rounds.workload import FOLDER_VARIABLE, SITES
from harness.backend import ROOT
from harness.relay import relay

if TYPE_CHECKING:
    from collections.abc import Callable

    from baselines.rounds.workload import Workload
    from harness.relay import Relay

PROGRAMS = ROOT / "benchmarks/baselines/rounds"
HOST = "127.0.0.1"
FIRST_TIMED_ROUND = 2
_PATIENCE_SECONDS = 600


class Deployment(contextlib.ExitStack):
    """Starts processes in the workload's folder, and kills them and their descendants on exit.

    Attributes:
        environment: The variables of the processes that start from now on.
        relays: Each site's relay, if the links are limited.
    """

    def __init__(self, workload: Workload, bytes_per_second: float | None = None) -> None:
        super().__init__()
        self.workload, self.folder = workload, workload.folder
        self.relays: list[Relay] = []
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("AWS_")},
            FOLDER_VARIABLE: str(self.folder),
            "TMPDIR": str(self.folder),
        }
        # Flower starts a process per round, which must not compile its modules each time.
        self.environment.pop("PYTHONDONTWRITEBYTECODE", None)
        self._bytes_per_second = bytes_per_second
        self._logs: dict[subprocess.Popen[bytes], Path] = {}
        self.callback(self._kill)

    def links(self, server: str) -> list[str]:
        """Return the URL at which each site reaches a server."""
        if self._bytes_per_second is None:
            return [server] * SITES
        for site in range(SITES):
            # Limiting the untimed round too would more than double the duration.
            begun = self.workload.file(site, FIRST_TIMED_ROUND, "received")
            link = relay(server, self._bytes_per_second, begun.exists)
            self.relays.append(self.enter_context(link))
        return [one.endpoint for one in self.relays]

    def start(self, *command: str | Path) -> subprocess.Popen[bytes]:
        """Start a process, with its output in a log file. It must keep running."""
        log = self.folder / f"{len(self._logs)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self._logs[process] = log
        return process

    def run(self, *command: str | Path) -> None:
        """Run a process to its end."""
        process = self.start(*command)
        self.wait_for("a command to end", lambda: process.poll() == 0)
        self._logs.pop(process).unlink()

    def output(self, process: subprocess.Popen[bytes]) -> str:
        """Return what a process and its descendants have printed so far."""
        return self._logs[process].read_text(errors="replace")

    def wait_for(self, what: str, is_reached: Callable[[], object]) -> None:
        """Wait for a condition. Exits with the logs if a process ends or it takes too long."""
        limit = time.monotonic() + _PATIENCE_SECONDS
        while not is_reached():
            has_ended = any(process.poll() is not None for process in self._logs)
            if has_ended or time.monotonic() > limit:
                logs = (
                    f"--- {process.args} (status {process.returncode})\n"
                    + log.read_text(errors="replace")[-3000:]
                    for process, log in self._logs.items()
                )
                if not is_reached():
                    raise SystemExit("\n".join([*logs, f"Gave up waiting for {what}."]))
            time.sleep(0.02)

    def _kill(self) -> None:
        # Flower and the embedded store start new sessions, so only the environment identifies them.
        mark = f"{FOLDER_VARIABLE}={self.folder}".encode()
        while pids := _processes_with(mark):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.05)
        for process in self._logs:
            process.kill()
            process.wait()


def free_ports(count: int) -> list[int]:
    """Return distinct ports on which nothing listens."""
    with contextlib.ExitStack() as stack:
        held = [stack.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        return [one.getsockname()[1] for one in held]


def listens(port: int) -> bool:
    """Check whether a local port accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def cpu_seconds(pid: int) -> tuple[float, float]:
    """Return the CPU time of a process, and that of its running and ended descendants."""
    process, children = Path(f"/proc/{pid}"), []
    try:
        fields = (process / "stat").read_text().rpartition(")")[2].split()[11:15]
        threads = list((process / "task").iterdir())
    except OSError:
        return 0, 0
    for thread in threads:
        with contextlib.suppress(OSError):
            children += (thread / "children").read_text().split()
    seconds = [int(field) / os.sysconf("SC_CLK_TCK") for field in fields]
    return sum(seconds[:2]), sum(seconds[2:]) + sum(sum(cpu_seconds(int(c))) for c in children)


def _processes_with(variable: bytes) -> list[int]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if variable in (process / "environ").read_bytes().split(b"\0"):
                found.append(int(process.name))
    return found
