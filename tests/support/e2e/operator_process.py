"""Run this checkout's operator as a process that tests can kill, pause and resume."""

import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

from support.e2e.waiting import wait_for
from support.ports import reserve_ports

CLI = (sys.executable, "-c", "import sys; from gradsharding.cli import main; sys.exit(main())")
COMMAND = (*CLI, "operator", "--log-format", "plain", "--namespace")
SWEEPING = (sys.executable, "-P", str(Path(__file__).with_name("sweeping_operator.py")))
GATEWAY_RESOLVER = str(Path(__file__).with_name("gateway"))
FUNCTION_CPU = "5m"
"""The CPU request of function pods. Idle and draining pods keep theirs for about two minutes, so
with a larger one, new pods on a small node would wait for those of earlier tests."""


class OperatorProcess:
    """Watches one namespace. ``settings`` are GRADSHARDING_ variables without that prefix."""

    def __init__(self, namespace, log, command=COMMAND, **settings):
        self.log, [self._port] = log, reserve_ports(1)
        self.url = f"http://127.0.0.1:{self._port}"
        variables = {f"GRADSHARDING_{name}": value for name, value in settings.items()}
        environment = os.environ | variables | {"GRADSHARDING_PORT": str(self._port)}
        # Store credentials must come from Secrets, so leave the operator none to fall back on.
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            environment.pop(name, None)
        if environment.get("E2E_GATEWAY"):
            path = (GATEWAY_RESOLVER, environment.get("PYTHONPATH"))
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, path))
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                [*command, namespace],
                stdout=output, stderr=output, stdin=subprocess.DEVNULL, env=environment,
            )  # fmt: skip
        self.pid = self._process.pid
        try:
            wait_for("the operator is up", self._is_up)
        except AssertionError:
            self.kill()
            raise

    def _is_up(self):
        assert self._process.poll() is None, (
            f"the operator ended at once: {self.log.read_text()[-2000:]}"
        )
        return self.get("/healthz") is not None

    def get(self, path):
        """Return the response body from the operator's HTTP server, or None on any error."""
        try:
            with urllib.request.urlopen(f"{self.url}{path}", timeout=10) as response:
                return response.read().decode()
        except urllib.error.HTTPError as error:
            error.close()  # it holds the response's connection
        except OSError:
            pass
        return None

    def metric(self, name):
        """The sum of a metric over its labels."""
        rows = re.findall(rf"^{name}(?:\{{[^}}]*\}})? (\S+)$", self.get("/metrics"), re.MULTILINE)
        return sum(map(float, rows))

    def kill(self):
        """Send SIGKILL and wait for the exit."""
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        self._process.wait(10)

    def pause(self):
        os.kill(self.pid, signal.SIGSTOP)

    def resume(self):
        os.kill(self.pid, signal.SIGCONT)

    def stop(self):
        """Send SIGTERM, as Kubernetes does, and require an exit within the grace period."""
        if self._process.poll() is None:
            self.resume()
            self._process.terminate()
            try:
                self._process.wait(30)
            except subprocess.TimeoutExpired:
                self.kill()
                raise AssertionError("the operator did not stop within 30 s of SIGTERM") from None

    def resident_mb(self):
        """Resident memory in 10^6 bytes."""
        text = Path(f"/proc/{self.pid}/status").read_text()
        return int(re.search(r"VmRSS:\s+(\d+) kB", text)[1]) * 1024 / 1e6
