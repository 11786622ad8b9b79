"""Flower's deployment runtime on loopback: a SuperLink, two SuperNodes and ``flwr run``."""

import contextlib
import os
import signal
import socket
import subprocess
import time
import uuid
from pathlib import Path

from support.ports import reserve_ports

ROOT = Path(__file__).parents[2]
FLOWER = ROOT / ".venv-flower"
MARK = "APP_MARK"
"""An environment variable that marks a deployment's processes; not all are its children."""


def wait_for(what, reached, seconds=180):
    end = time.monotonic() + seconds
    while not reached():
        assert time.monotonic() < end, f"not in {seconds} s: {what}"
        time.sleep(0.1)


def listens(port):
    with socket.socket() as one:
        return one.connect_ex(("127.0.0.1", int(port))) == 0


def marked(mark):
    """List the running processes of a deployment."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"{MARK}={mark}".encode() in (process / "environ").read_bytes().split(b"\0"):
                found.append(int(process.name))
    return found


class Deployment:
    """Local Flower processes with their own home directory."""

    def __init__(self, folder, environment):
        self.folder, self.mark, self.processes = folder, uuid.uuid4().hex, []
        self.environment = {
            **environment,
            MARK: self.mark,
            "PATH": f"{FLOWER}/bin{os.pathsep}{os.environ['PATH']}",
            "FLWR_HOME": str(folder / "home"),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
        }
        self.link, *self.nodes = map(str, reserve_ports(3))
        (folder / "home").mkdir()
        (folder / "home/config.toml").write_text(
            f'[superlink.here]\naddress = "127.0.0.1:{self.link}"\ninsecure = true\n'
        )

    def __enter__(self):
        try:
            self.start(
                "flower-superlink", "--port", self.link, "--disable-runtime-dependency-installation"
            )
            wait_for("the SuperLink listens", lambda: listens(self.link))
            for number, port in enumerate(self.nodes):
                address = f"127.0.0.1:{self.link}"
                config = f"partition-id={number} num-partitions=2"
                self.start(
                    *("flower-supernode", "--superlink", address, "--port", port),
                    *("--node-config", config),
                )
        except BaseException:
            self.__exit__()
            raise
        return self

    def start(self, program, *arguments):
        with (self.folder / f"{program}-{len(self.processes)}.log").open("wb") as log:
            self.processes.append(
                subprocess.Popen(
                    [FLOWER / "bin" / program, "--insecure", *arguments],
                    env=self.environment,
                    cwd=self.folder,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                )
            )

    def run(self, app, *options):
        """Execute ``flwr run`` until the run ends."""
        return subprocess.run(
            [FLOWER / "bin/flwr", "run", app, "here", "--stream", *options],
            env=self.environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=600,
        )

    def logs(self):
        return "\n".join(f.read_text()[-4000:] for f in sorted(self.folder.glob("*.log")))

    def __exit__(self, *_):
        """Stop every process, killing those that do not exit."""
        for process in reversed(self.processes):
            process.terminate()
        for process in self.processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(20)
        end = time.monotonic() + 20
        while (left := marked(self.mark)) and time.monotonic() < end:
            time.sleep(0.1)
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in self.processes:
            process.wait(20)
