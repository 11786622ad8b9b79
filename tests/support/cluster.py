"""Run kubectl for tests marked ``cluster``, and guard against non-test clusters."""

import http.client
import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from support.e2e.waiting import wait_for

CRDS = Path(__file__).parents[2] / "crds"
TEST_CONTEXT = re.compile(r"(kind|k3d)-.+|minikube|(.+-)?test(-.+)?")


def kubectl(*arguments, document=None, check=True):
    """Run kubectl with an optional JSON document on stdin; return the CompletedProcess."""
    process = subprocess.run(
        ["kubectl", "--request-timeout=30s", *arguments],
        input=None if document is None else json.dumps(document),
        stdin=subprocess.DEVNULL if document is None else None,
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    if check and process.returncode:
        raise AssertionError(f"kubectl {' '.join(arguments)}: {process.stderr.strip()}")
    return process


def require_test_cluster():
    """Skip without KUBECONFIG; fail on a context that does not look like a test cluster's."""
    if "KUBECONFIG" not in os.environ:
        pytest.skip("KUBECONFIG is not set: these tests need a test cluster")
    context = kubectl("config", "current-context").stdout.strip()
    if not TEST_CONTEXT.fullmatch(context):
        pytest.fail(
            f"the kube context {context!r} is not a test cluster's: its name must match {TEST_CONTEXT.pattern}"
        )


def install_crds():
    """Apply both CRDs and wait until they are served. Safe to call from concurrent workers."""
    if kubectl("apply", "-f", str(CRDS), check=False).returncode:
        kubectl("apply", "-f", str(CRDS))  # another worker may have created them first

    def established():  # `kubectl wait` fails on a CRD that has no conditions yet
        items = json.loads(kubectl("get", "-f", str(CRDS), "-o", "json").stdout)["items"]
        return all(
            ("Established", "True")
            in {(c["type"], c["status"]) for c in item["status"].get("conditions") or ()}
            for item in items
        )

    wait_for("the CRDs are established", established)


class Api:
    """Send requests through ``kubectl proxy``, which is far cheaper than a kubectl process each."""

    def __init__(self):
        self._process = subprocess.Popen(
            ["kubectl", "proxy", "--port=0"], stdout=subprocess.PIPE, text=True
        )
        self._port = int(self._process.stdout.readline().rsplit(":", 1)[1])

    def request(self, method, path, body=None):
        """Send an optional JSON text; return the response's status and body."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=30)
        try:
            connection.request(method, f"/{path}", body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def text(self, path):
        """Return the response body, or None on 403 and 404."""
        status, body = self.request("GET", path)
        if status in (403, 404):
            return None
        assert status == 200, f"GET {path}: {status} {body[:500]}"
        return body

    def get(self, path):
        body = self.text(path)
        return None if body is None else json.loads(body)

    def close(self):
        self._process.terminate()
        self._process.communicate(timeout=10)
