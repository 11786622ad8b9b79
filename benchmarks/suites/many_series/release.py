"""Install the chart in a namespace of its own, observe its operator and remove it."""

import json
import os
import ssl
import subprocess
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from kubernetes import client, config
from suites.many_series import figures, workload
from urllib3.util import create_urllib3_context

from gradsharding._shared.parallel import parallel_map
from gradsharding.kube.runtime.api import GROUP, VERSION

KIND_CONTEXT = "kind-gradsharding-test"
_CHART = Path(__file__).parents[3] / "helm" / "gradsharding"
_SERIES = "aggregationseries"
_ROUNDS = "aggregationrounds"
_OPERATOR = "app.kubernetes.io/name=gradsharding,app.kubernetes.io/component!=reducer"
_OPERATOR_RESOURCES = (_SERIES, _ROUNDS, "secrets", "events", "services", "revisions", "pods")


class CommandFailed(Exception):
    """kubectl or Helm failed, for example because the operator's container is down."""


def _connect(context: str) -> client.ApiClient:
    api = config.new_client_from_config(os.environ.get("KUBECONFIG"), context)
    pool_options = api.rest_client.pool_manager.connection_pool_kw
    if pool_options["ca_certs"]:
        # As kubectl does, accept a CA without keyUsage. Only the asynchronous client has a setting.
        tls = create_urllib3_context(cert_reqs=pool_options["cert_reqs"])
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        pool_options["ssl_context"] = tls
    return api


class Release:
    """A Helm release and its namespace, which have the same name."""

    def __init__(self, context: str, name: str) -> None:
        self._context = context
        self.name = name
        self.api = _connect(context)
        self._core = client.CoreV1Api(self.api)
        self._objects = client.CustomObjectsApi(self.api)

    def create_namespace(self) -> None:
        """Create the namespace. Fails if it exists."""
        self._kubectl("create", "namespace", self.name)

    def install(
        self,
        operator: str,
        reducer: str,
        endpoint: str,
        keys: tuple[str, str],
        extra_values: dict[str, Any] | None = None,
    ) -> None:
        """Install the chart with two images, and wait until the operator is ready."""
        secret = {
            "metadata": {"name": workload.SECRET_NAME},
            "stringData": {"accessKey": keys[0], "secretKey": keys[1]},
        }
        self._core.create_namespaced_secret(self.name, secret)
        crd = self._kubectl("get", "crd", f"{_SERIES}.{GROUP}", "--ignore-not-found")
        values = {
            "image": _image(operator),
            "functions.image": _image(reducer),
            "allowedEndpoints": [urlsplit(endpoint).netloc],
            "crds.enabled": not crd,  # existing ones belong to someone else
            **(extra_values or {}),
        }
        flags = [f"--set-json={key}={json.dumps(value)}" for key, value in values.items()]
        self._helm("install", self.name, str(_CHART), "--wait", *flags)

    def remove(self) -> None:
        """Delete the release and the namespace, without letting the operator finalize each round."""
        self._helm("uninstall", self.name, "--ignore-not-found")
        self._kubectl("delete", "pods", "-l", _OPERATOR, "--grace-period=1", "--ignore-not-found")
        try:
            for plural in (_SERIES, _ROUNDS):
                metadata = [item["metadata"] for item in self._list(plural)]
                held = [entry["name"] for entry in metadata if entry.get("finalizers")]
                parallel_map(partial(self._drop_finalizers, plural), held, 4, name="remove")
        finally:
            self._kubectl("delete", "namespace", self.name, "--wait=false")
        # Functions would drain for minutes, and keep their CPU requests from the next run.
        self._kubectl("delete", "pods", "--all", "--grace-period=1", "--wait=false")

    def create_series(self, resource: dict[str, Any]) -> None:
        """Create a series."""
        self._objects.create_namespaced_custom_object(GROUP, VERSION, self.name, _SERIES, resource)

    def create_round(self, resource: dict[str, Any]) -> None:
        """Create a round."""
        self._objects.create_namespaced_custom_object(GROUP, VERSION, self.name, _ROUNDS, resource)

    def round_condition(self, name: str) -> dict[str, str]:
        """Return a round's Succeeded condition, which is empty until the operator has seen it."""
        item = self._objects.get_namespaced_custom_object(GROUP, VERSION, self.name, _ROUNDS, name)
        conditions = item.get("status", {}).get("conditions", ())
        return next((entry for entry in conditions if entry["type"] == "Succeeded"), {})

    def kill_operator(self) -> None:
        """Delete the operator's pod without a grace period. Its Deployment starts another."""
        self._kubectl("delete", "pods", "-l", _OPERATOR, "--grace-period=0", "--force")

    def wait_until_ready(self) -> None:
        """Wait until the operator's pod is ready."""
        self._kubectl("wait", "pods", "-l", _OPERATOR, "--for=condition=Ready", "--timeout=120s")

    def kubernetes_version(self) -> str:
        """Return the API server's version."""
        return str(client.VersionApi(self.api).get_code().git_version)

    def usage(self) -> figures.Usage:
        """Return the CPU time, memory and threads of the operator's container."""
        script = f"grep -s . {' '.join(figures.USAGE_FILES)} || true"
        text = self._kubectl("exec", f"deployment/{self.name}", "--", "sh", "-c", script)
        return figures.parse_usage(text)

    def api_requests(self) -> Counter[str]:
        """Return everyone's requests for the resources that the operator uses."""
        exposition = self._kubectl("get", "--raw", "/metrics")
        served = figures.counts(exposition, "apiserver_request_total", "verb", "resource")
        used = [key for key in served if key.partition(" ")[2] in _OPERATOR_RESOURCES]
        return Counter({key: served[key] for key in used})

    def retries(self) -> Counter[str]:
        """Return the invocations that the current operator has retried, by cause."""
        path = f"/api/v1/namespaces/{self.name}/services/{self.name}:http/proxy/metrics"
        exposition = self._kubectl("get", "--raw", path)
        return figures.counts(exposition, "gradsharding_retries_total", "cause")

    def warnings(self) -> Counter[str]:
        """Return the warnings and errors that the current operator has logged."""
        return figures.warnings_in(self._kubectl("logs", f"deployment/{self.name}"))

    def restarts(self) -> Counter[str]:
        """Return the restarts of the operator's container, under the reason of the latest."""
        found: Counter[str] = Counter()
        for pod in self._core.list_namespaced_pod(self.name, label_selector=_OPERATOR).items:
            for status in pod.status.container_statuses or ():
                if ended := status.last_state.terminated:
                    found[ended.reason] += status.restart_count
        return found

    def failed_rounds(self) -> Counter[str]:
        """Return the failed rounds, by reason."""
        found: Counter[str] = Counter()
        for item in self._list(_ROUNDS):
            for condition in item.get("status", {}).get("conditions", ()):
                if condition["type"] == "Succeeded" and condition["status"] == "False":
                    found[condition["reason"]] += 1
        return found

    def _list(self, plural: str) -> Any:
        path = f"/apis/{GROUP}/{VERSION}/namespaces/{self.name}/{plural}"
        return json.loads(self._kubectl("get", "--raw", path))["items"]

    def _drop_finalizers(self, plural: str, name: str) -> None:
        patch = {"metadata": {"finalizers": None}}
        self._objects.patch_namespaced_custom_object(GROUP, VERSION, self.name, plural, name, patch)

    def _kubectl(self, *arguments: str) -> str:
        return self._run("kubectl", "--context", *arguments)

    def _helm(self, *arguments: str) -> str:
        return self._run("helm", "--kube-context", *arguments)

    def _run(self, program: str, context_flag: str, *arguments: str) -> str:
        command = [program, context_flag, self._context, "--namespace", self.name, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise CommandFailed(f"{program} {arguments[0]} failed: {done.stderr.strip()}")
        return done.stdout


def _image(reference: str) -> dict[str, str]:
    repository, _, tag = reference.rpartition(":")
    return {"repository": repository, "tag": tag}
