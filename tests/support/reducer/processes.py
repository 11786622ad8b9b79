"""Run the reducer's entry points as subprocesses."""

import contextlib
import http.client
import json
import os
import subprocess
import sys

from support.address_check import REFUSED_HOSTS

_LIBRARIES_ONLY = """
import http.client, json, ssl, numpy, cryptography.hazmat.primitives.ciphers
print(next(line for line in open("/proc/self/status") if line.startswith("VmHWM")).split()[1])
"""
_CALIBRATED_BYTES = 39 * 10**6
"""That program's resident size as the planner assumes it. It changes only with ``INTERPRETER``."""


def environment(server=None, **more):
    names = {"PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "VIRTUAL_ENV", REFUSED_HOSTS}
    env = {name: value for name, value in os.environ.items() if name in names}
    if server is not None:
        env["GRADSHARDING_ALLOWED_ORIGINS"] = server.origin
    return env | more


def run_main(document, env, arguments=(), **kwargs):
    command = [sys.executable, "-m", "gradsharding_reducer", *arguments]
    return subprocess.run(
        command, input=document, capture_output=True, env=env, timeout=50, **kwargs
    )


def extra_interpreter_bytes():
    """Measure what this Python adds to every peak. Most of it is shared pages of its libraries."""
    command = [sys.executable, "-c", _LIBRARIES_ONLY]
    kibibytes = int(subprocess.check_output(command, env=environment(OPENBLAS_NUM_THREADS="1")))
    return max(0, kibibytes * 1024 - _CALIBRATED_BYTES)


@contextlib.contextmanager
def serving(server, **more):
    """Run the HTTP entry point and yield (process, port). The process is killed afterwards."""
    command = [sys.executable, "-m", "gradsharding_reducer.entrypoints.http_server"]
    process = subprocess.Popen(
        command, env=environment(server, **{"PORT": "0", **more}), stderr=subprocess.PIPE
    )
    try:
        yield process, json.loads(process.stderr.readline())["listening"]
    finally:
        process.kill()
        process.communicate()


def post(port, body, path="/", headers=None, timeout=50):
    """(status, parsed JSON, headers) of one POST."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
    with contextlib.closing(connection):
        connection.request("POST", path, body, headers or {})
        response = connection.getresponse()
        return response.status, json.loads(response.read()), response.headers
