"""The checks of ``helm test``, against a server that acts as the operator and the Kubernetes API."""

import json
import threading
from http.server import BaseHTTPRequestHandler
from urllib.parse import urlsplit

import pytest
from support.servers import HttpServer

from gradsharding.kube.installation_check import main

GROUP = "/apis/gradsharding.dev/v1alpha1"
ROUNDS, SERIES = (f"{GROUP}/namespaces/team/aggregation{kind}" for kind in ("rounds", "series"))
SERVICES = "/apis/serving.knative.dev/v1/namespaces/team/services"
DENIAL = "ValidatingAdmissionPolicy 'owners' denied request: the label owner is missing"
DROP = (0, "")
"""A response that closes the connection."""


def discovery(*plurals):
    fields = {"kind": "Any", "namespaced": True, "singularName": "", "verbs": []}
    resources = [{"name": plural} | fields for plural in plurals]
    return 200, {"groupVersion": "gradsharding.dev/v1alpha1", "resources": resources}


HEALTHY = {
    "/readyz": (200, "ok"),
    GROUP: discovery("aggregationrounds", "aggregationseries"),
    ROUNDS: (200, {"items": []}),
    SERIES: (200, {"items": []}),
    SERVICES: (201, {}),
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        status, body = self.server.responses[urlsplit(self.path).path]
        if not status:
            return
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def do_POST(self):
        manifest = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.posts.append((self.path, manifest))
        self.do_GET()

    def log_message(self, *_):
        """Log nothing."""


@pytest.fixture(scope="module")
def server():
    with HttpServer(("127.0.0.1", 0), Handler) as made:
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@pytest.fixture
def check(server, monkeypatch, tmp_path, capsys):
    """Run the checks with changed responses; return the exit code and the lines that are not ok."""
    url = f"http://127.0.0.1:{server.server_port}"
    kubeconfig = {
        "current-context": "mock",
        "contexts": [{"name": "mock", "context": {"cluster": "mock", "user": "mock"}}],
        "clusters": [{"name": "mock", "cluster": {"server": url}}],
        "users": [{"name": "mock", "user": {"token": "mock"}}],
    }
    (tmp_path / "kubeconfig").write_text(json.dumps(kubeconfig))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setenv("GRADSHARDING_REDUCER_IMAGE", "reducer:1")

    def run(changes, *flags):
        server.responses, server.posts = HEALTHY | changes, []
        code = main(["--operator", url, "--namespace", "team", "--wait", "0", *flags])
        lines = capsys.readouterr().out.splitlines()
        return code, [line for line in lines if not line.startswith("ok")]

    return run


def test_healthy_installation_passes_with_a_dry_run(check, server, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_FUNCTION_NODE_SELECTOR", '{"pool":"a"}')
    assert check({}) == (0, [])
    ((path, manifest),) = server.posts
    assert path == f"{SERVICES}?dryRun=All"
    assert manifest["spec"]["template"]["spec"]["nodeSelector"] == {"pool": "a"}


@pytest.mark.parametrize(
    ("changes", "subject", "words"),
    [
        ({"/readyz": (503, "waiting: no Role")}, "operator", "waiting: no Role"),
        ({"/readyz": DROP}, "operator", "unreachable"),
        ({GROUP: (404, "not found")}, "CRDs", "aggregationrounds.gradsharding.dev"),
        ({GROUP: discovery("aggregationrounds")}, "CRDs", "missing aggregationseries"),
        ({GROUP: (401, {})}, "CRDs", "token"),
        ({SERIES: (403, {})}, "access to namespace team", "watchNamespaces"),
        ({SERVICES: (404, "not found")}, "Knative", "tests.knative=false"),
        ({SERVICES: (500, {"message": "failed calling webhook"})}, "Knative", "calling webhook"),
        (
            {SERVICES: (400, {"message": "must not set the field(s): securityContext.fsGroup"})},
            "Knative",
            "kubernetes.podspec-securitycontext",
        ),
        ({SERVICES: (403, {"message": DENIAL})}, "Knative", "commonLabels"),
        ({SERVICES: DROP}, "Knative", "unreachable"),
    ],
)
def test_missing_component_fails_its_check(check, changes, subject, words):
    code, (failure,) = check(changes)
    assert code == 1
    assert failure.startswith(f"FAIL {subject}")
    assert words in failure


def test_denial_of_the_sample_pod_only_warns(check):
    code, (warning,) = check({SERVICES: (400, {"message": f"dry run failed with {DENIAL}"})})
    assert code == 0
    assert warning.startswith("WARN Knative")
    assert DENIAL in warning


def test_full_quota_warns_without_blaming_labels(check):
    rejection = 'pods "dry-run-validation" is forbidden: exceeded quota: small'
    code, (warning,) = check({SERVICES: (400, {"message": f"dry run failed with {rejection}"})})
    assert code == 0
    assert warning.startswith("WARN Knative")
    assert rejection in warning
    assert "labels" not in warning


def test_knative_can_be_skipped(check):
    assert check({SERVICES: (404, "not found")}, "--skip-knative") == (0, [])


def test_invalid_setting_is_reported(check, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_FUNCTION_LABELS", "{")
    code, (failure,) = check({})
    assert code == 1
    assert "GRADSHARDING_FUNCTION_LABELS" in failure
