"""Startup, logging and shutdown of the operator process."""

import json
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from support.kubernetes_mock import LIMIT
from support.ports import reserve_ports
from support.soak_cases import soak_except
from support.sweeps import soak

HANGING = Path(__file__).parents[3] / "support/hanging_operator.py"
STARTUP = 4 * LIMIT  # includes importing the operator in development mode
SIGNALS = soak_except([signal.SIGTERM, signal.SIGINT], signal.SIGTERM)


class Process:
    """An operator subprocess whose output is collected line by line."""

    def __init__(self, *command, **environment):
        self.process = subprocess.Popen(
            [sys.executable, "-X", "dev", *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, "PYTHONWARNINGS": "error", **environment},
        )
        self.lines = []
        self._come = threading.Condition()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            with self._come:
                self.lines.append(line.rstrip())
                self._come.notify_all()

    def wait_for(self, text):
        with self._come:
            found = self._come.wait_for(lambda: any(text in line for line in self.lines), STARTUP)
            assert found, self.lines

    def end(self, seconds=LIMIT):
        try:
            return self.process.wait(seconds)
        finally:
            self.process.kill()
            self.process.wait()
            self._reader.join()
            self.process.stdout.close()


@pytest.mark.parametrize("number", SIGNALS)
def test_signal_during_reconciliation_exits_cleanly(world, number):
    world.apply()
    process = Process(
        str(HANGING), GRADSHARDING_REDUCER_IMAGE="image", GRADSHARDING_PORT=str(*reserve_ports(1))
    )
    try:
        process.wait_for("hanging in")
        world.wait_for_finalizer()
        started = time.monotonic()
        process.process.send_signal(number)
        status = process.process.wait(LIMIT)
        seconds = time.monotonic() - started
    finally:
        process.end()
    assert status == 0, process.lines
    assert seconds < 25, "a Pod is killed 30 s after its SIGTERM"
    logged = [json.loads(line) for line in process.lines if line.startswith("{")]
    assert [line for line in logged if line["severity"] not in ("info", "debug")] == []
    rest = [line for line in process.lines if not line.startswith(("{", "hanging in"))]
    assert rest == []
    assert "finalizers" in world.get()["metadata"], "the round waits for the next operator"


def test_operator_raises_a_containers_limit_on_open_files(world):
    world.cluster.api["get", "/apis/gradsharding.dev/v1alpha1"] << 404
    environment = {"GRADSHARDING_REDUCER_IMAGE": "i", "GRADSHARDING_PORT": str(*reserve_ports(1))}
    process = Process("-m", "gradsharding", "operator", **environment)
    try:
        # The operator's imports take far longer than this call.
        resource.prlimit(process.process.pid, resource.RLIMIT_NOFILE, (1024, 2048))
        process.wait_for("crds.enabled")
        assert resource.prlimit(process.process.pid, resource.RLIMIT_NOFILE) == (2048, 2048)
    finally:
        process.process.terminate()
        process.end()


@pytest.mark.parametrize("number", SIGNALS)
def test_signal_while_waiting_for_crd_exits_cleanly(world, number):
    """PID 1 in a container receives only signals for which it has installed a handler."""
    world.cluster.api["get", "/apis/gradsharding.dev/v1alpha1"] << 404
    process = Process(
        "-m",
        "gradsharding",
        "operator",
        GRADSHARDING_REDUCER_IMAGE="i",
        GRADSHARDING_PORT=str(*reserve_ports(1)),
    )
    try:
        process.wait_for("crds.enabled")
        process.process.send_signal(number)
        assert process.process.wait(LIMIT) == 0, process.lines
    finally:
        process.end()
    assert len(process.lines) == 1, process.lines


def start(*arguments, **environment):
    process = Process("-m", "gradsharding", "operator", *arguments, **environment)
    return process.end(STARTUP), process.lines


@pytest.mark.parametrize(
    ("environment", "variable"),
    [
        soak({}, "GRADSHARDING_REDUCER_IMAGE"),
        soak({"GRADSHARDING_REDUCER_IMAGE": "i", "GRADSHARDING_PORT": "http"}, "GRADSHARDING_PORT"),
        ({"GRADSHARDING_REDUCER_IMAGE": "i", "KUBECONFIG": "/nowhere"}, "KUBECONFIG"),
    ],
)
def test_invalid_configuration_exits_without_traceback(monkeypatch, environment, variable):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    status, lines = start(**environment)
    assert status == 2
    assert variable in " ".join(lines).partition("error: ")[2]
    assert not any("Traceback" in line for line in lines)


@pytest.mark.soak
def test_port_in_use_exits_with_error(world):
    with socket.socket() as s:
        s.bind(("0.0.0.0", 0))
        s.listen()
        port = str(s.getsockname()[1])
        status, lines = start(GRADSHARDING_REDUCER_IMAGE="image", GRADSHARDING_PORT=port)
    assert status == 2
    assert f"port {port}" in " ".join(lines)
