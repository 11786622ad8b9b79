"""A Lambda-compatible server that runs AWS's emulator and runtime client concurrently.

The Runtime Interface Emulator serves one call at a time and has no memory cap. Each concurrent call
therefore gets its own emulator, with the runtime process (but not the emulator) in a memory cgroup.
Emulator-specific errors (502 for a dead runtime, plain text for a timeout) are translated to
Lambda's format.
"""

import base64
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from http.server import BaseHTTPRequestHandler
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.ports import reserve_ports
from support.servers import HttpServer

from gradsharding._coordinator.platforms.aws_lambda.package import HANDLER
from gradsharding._coordinator.platforms.local.cgroups import owners, remove

START_SECONDS = 30.0
DYING_SECONDS = 5
"""The time to wait for the emulator to log why a runtime died."""
DIED = re.compile(
    r"Invoke failed (?:InvokeID=\S+ )?error=(Runtime exited with error: .*?)(?: InvokeID=|$)",
    re.MULTILINE,
)
"""The emulator writes the two fields in either order."""


def find_emulator():
    """Return the emulator's path from LAMBDA_RIE or PATH."""
    found = os.environ.get("LAMBDA_RIE") or shutil.which("aws-lambda-rie")
    if not found:
        _skip_or_fail("no Lambda emulator: set LAMBDA_RIE to the path of aws-lambda-rie")
    return found


def _skip_or_fail(why):
    """Skip the test, or fail it in CI, where every dependency must be installed."""
    if os.environ.get("CI") == "true":
        pytest.fail(why, pytrace=False)
    pytest.skip(why)


class LambdaFront:
    """A context manager that serves the Lambda API for one function at ``url``.

    ``task_root`` is the unzipped package. ``script(number)`` is called for each invocation,
    counting from 1, and returns None or an HTTP status to reject it with. ``cap_mib`` defaults to
    ``memory_mb``. ``variables`` are the function's environment, including what its role provides.
    ``runtime`` lists packages that the Lambda runtime includes.
    """

    def __init__(
        self,
        task_root,
        directory,
        *,
        memory_mb=256,
        timeout=60,
        cap_mib=None,
        origins=(),
        script=None,
        host="127.0.0.1",
        name="gradsharding-test",
        handler=HANDLER,
        variables=None,
        runtime=(),
    ):
        self.name, self.handler = name, handler
        self.memory_mb, self.timeout, self.origins = memory_mb, timeout, origins
        self.calls = self.environments_started = self.most_at_once = 0
        self._given = dict(variables or {})
        self._task_root, self._directory = Path(task_root), Path(directory)
        self._emulator = find_emulator()
        self._cap = (cap_mib or memory_mb) << 20
        self._script = script or (lambda number: None)
        self._lock = threading.Lock()
        self._idle, self.busy = [], []
        self._cgroups = _find_cgroup_owner()
        _lay_out_runtime(self._directory / "ric", runtime)
        front = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self):
                reply = front.configuration() if self.path == front._path("configuration") else None
                self._send(
                    200 if reply else 404,
                    reply or {"Type": "User"},
                    {} if reply else _code("ResourceNotFoundException"),
                )

            def do_POST(self):
                body = self.rfile.read(int(self.headers["content-length"]))
                if self.path != front._path("invocations"):
                    return self._send(404, {"Type": "User"}, _code("ResourceNotFoundException"))
                return self._send(*front.invoke(body))

            def _send(self, status, document, headers):
                raw = document if isinstance(document, bytes) else json.dumps(document).encode()
                self.send_response(status)
                for name, value in {"x-amzn-RequestId": str(uuid.uuid4()), **headers}.items():
                    self.send_header(name, value)
                self.send_header("content-length", str(len(raw)))
                self.end_headers()
                self.wfile.write(raw)

            def log_message(self, *args):
                pass

        self._server = HttpServer((host, 0), Handler)
        self.url = f"http://{host}:{self._server.server_port}"
        threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True
        ).start()

    def __enter__(self):
        return self

    def __exit__(self, *exc):
        self._server.shutdown()
        self._server.server_close()
        for environment in [*self._idle, *self.busy]:
            environment.close()
        self._cgroups.close()

    def kill(self, number=signal.SIGKILL):
        """Signal the runtime of one environment whose handler is running. One must exist."""
        with self._lock:
            next(environment for environment in self.busy if environment.is_working()).signal(
                number
            )

    def _path(self, what):
        return f"/2015-03-31/functions/{self.name}/{what}"

    def configuration(self):
        """Return the GetFunctionConfiguration response."""
        return {
            "FunctionName": self.name,
            "MemorySize": self.memory_mb,
            "Timeout": self.timeout,
            "Handler": self.handler,
            "State": "Active",
            "LastUpdateStatus": "Successful",
            "Environment": {"Variables": self._variables()},
        }

    def _variables(self):
        return {"GRADSHARDING_ALLOWED_ORIGINS": " ".join(self.origins), **self._given}

    def invoke(self, body):
        """Run one invocation and return its status, body and headers."""
        with self._lock:
            self.calls += 1
            status = self._script(self.calls)
        if status is not None:
            kind = "TooManyRequestsException" if status == 429 else "ServiceException"
            document = {
                "Type": "User",
                "Reason": "ConcurrentInvocationLimitExceeded",
                "Message": "scripted",
            }
            return status, document, {**_code(kind), "Retry-After": "0"}
        environment = self._take()
        reply = None
        try:
            reply = environment.invoke(body)
        finally:
            with self._lock:
                self.busy.remove(environment)
                if reply and "X-Amz-Function-Error" not in reply[2]:
                    self._idle.append(environment)
                    environment = None
            if environment:  # Lambda also replaces an environment after a failure
                environment.close()
        return reply

    def _take(self):
        with self._lock:
            environment = self._idle.pop() if self._idle else None
            if environment is None:
                self.environments_started += 1
                cgroup = self._cgroups.create(self._cap)
                folder = self._directory / f"environment-{self.environments_started}"
                environment = Environment(self, folder, cgroup)
            self.busy.append(environment)
            self.most_at_once = max(self.most_at_once, len(self.busy))
        environment.wait_until_up()
        return environment


class Environment:
    """One emulator and, within a memory cgroup, the runtime that it starts."""

    def __init__(self, front, folder, cgroup):
        folder.mkdir()
        self._cgroup, self._timeout = cgroup, front.timeout
        self._port, api = reserve_ports(2)
        self._log = folder / "log"
        runtime = folder / "runtime"
        # -S: neither the test environment's packages nor its numpy, only the package and the
        # runtime client.
        runtime.write_text(
            f'#!/bin/sh\necho $$ >"{cgroup}/cgroup.procs"\nexec "{sys.executable}" -S -m awslambdaric "$@"\n'
        )
        runtime.chmod(0o755)
        variables = {
            "PATH": "/usr/bin:/bin",
            "PYTHONPATH": f"{front._task_root}:{front._directory / 'ric'}",
            "PYTHONDONTWRITEBYTECODE": "1",
            "LAMBDA_TASK_ROOT": str(front._task_root),
            "AWS_LAMBDA_FUNCTION_NAME": front.name,
            "AWS_LAMBDA_FUNCTION_MEMORY_SIZE": str(front.memory_mb),
            "AWS_LAMBDA_FUNCTION_TIMEOUT": str(front.timeout),
            **front._variables(),
        }
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [
                    front._emulator, "--runtime-interface-emulator-address", f"127.0.0.1:{self._port}",
                    "--runtime-api-address", f"127.0.0.1:{api}", str(runtime), front.handler,
                ],
                cwd=front._task_root, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip

    def wait_until_up(self):
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            with (
                contextlib.suppress(OSError),
                socket.create_connection(("127.0.0.1", self._port), 1),
            ):
                return
            assert self._process.poll() is None, self._log.read_text()
            time.sleep(0.02)
        raise AssertionError(f"the emulator does not start: {self._log.read_text()}")

    def invoke(self, body):
        """Return status, body and headers in Lambda's format."""
        before, request = self._log.stat().st_size, str(uuid.uuid4())
        connection = http.client.HTTPConnection(
            "127.0.0.1", self._port, timeout=self._timeout + START_SECONDS
        )
        with contextlib.closing(connection):
            headers = {"content-type": "application/json", "X-Amzn-RequestId": request}
            connection.request("POST", "/2015-03-31/functions/function/invocations", body, headers)
            response = connection.getresponse()
            payload = response.read()
        lines = self._log.read_bytes()[before:].splitlines(keepends=True)
        # Drop the emulator's own log lines.
        tail = b"".join(line for line in lines if b"] (rapid) " not in line)[-4096:]
        headers = {"x-amzn-RequestId": request, "X-Amz-Log-Result": base64.b64encode(tail).decode()}
        if payload.startswith(b"Task timed out after"):
            message = f"RequestId: {request} Error: {payload.decode()}"
            payload = json.dumps(
                {"errorType": "Sandbox.Timedout", "errorMessage": message}
            ).encode()
        if b'"errorType"' in payload and b'"outcome"' not in payload:
            headers["X-Amz-Function-Error"] = "Unhandled"
        elif response.status != 200 and (died := self._exit_cause()):  # while it was starting
            payload = json.dumps(
                {
                    "errorType": "Runtime.ExitError",
                    "errorMessage": f"RequestId: {request} Error: {died}",
                }
            )
            return 200, payload.encode(), {**headers, "X-Amz-Function-Error": "Unhandled"}
        elif response.status != 200:
            return (
                500,
                {"Type": "Service", "Message": f"emulator: {response.status}"},
                _code("ServiceException"),
            )
        return 200, payload, headers

    def _exit_cause(self):
        """Return the logged cause of the runtime's death, or None if it did not die.

        The emulator may respond before it logs the cause, so wait for that line.
        """
        deadline = time.monotonic() + DYING_SECONDS
        while not (died := DIED.findall(self._log.read_text())):
            if time.monotonic() > deadline:
                return None
            time.sleep(0.02)
        return died[-1]

    def is_working(self):
        """Check in the emulator's log whether the handler is running."""
        log = self._log.read_text()
        started = "INIT RTDONE(status: success)" in log
        return started and log.count("] (rapid) INVOKE START(") > log.count(
            "] (rapid) INVOKE RTDONE("
        )

    def signal(self, number):
        """Signal the runtime, not the emulator."""
        for pid in (self._cgroup / "cgroup.procs").read_text().split():
            os.kill(int(pid), number)

    def close(self):
        self._process.kill()
        self._process.wait()
        with contextlib.suppress(OSError):
            self.signal(signal.SIGKILL)
        remove(self._cgroup)


def _find_cgroup_owner():
    """Find the first location that allows memory cgroups, as LocalPlatform does."""
    for cgroups in owners():
        try:
            remove(cgroups.create(64 << 20))
        except OSError:
            cgroups.close()
        else:
            return cgroups
    return _skip_or_fail(
        "cannot create a memory cgroup, and the emulator has no memory cap of its own"
    )


def _lay_out_runtime(folder, packages):
    """Link awslambdaric, its dependencies and these packages into an otherwise empty directory."""
    if folder.exists():
        return
    folder.mkdir()
    site = Path(find_spec("awslambdaric").origin).parents[1]
    client = ("awslambdaric", "runtime_client*.so", "snapshot_restore_py", "simplejson")
    for pattern in (*client, *packages):
        for found in site.glob(pattern):
            (folder / found.name).symlink_to(found)


def _code(name):
    return {"x-amzn-ErrorType": name}
