"""The operator as the ``Runner`` of a scenario with members."""

import json
import os
import subprocess

from support.e2e.operator_process import CLI
from support.e2e.waiting import wait_for
from support.member_scenario import PATIENCE, series_spec
from support.metrics import series_gauges

PLAIN_HTTP = {"gradsharding.dev/insecure": "true"}
"""The annotations for invitations to the test cluster's store, which has no certificate."""


class Coordinator:
    """Manages one series with kubectl and ``invite``; a ``Runner`` of the member scenario."""

    def __init__(self, namespace, operators, federation, folder):
        self.namespace, self.federation, self.name = namespace, federation, federation.name
        self.changes = {}
        """Further fields of the spec."""
        self.store_changes = {}
        """Further fields of ``template.store``."""
        self.warnings = set()
        """The codes that ``invite`` has reported."""
        self._operators, self.file = operators, folder / "series.json"
        self._started, self._is_running, self._reports = [], False, []

    def apply(self, members, rounds, **updates):
        store = self.federation.manifest("template")["spec"]["store"] | self.store_changes
        spec = series_spec(self.federation.name, store, members, rounds, **self.changes)
        spec["template"]["updates"] |= updates
        head = {"apiVersion": "gradsharding.dev/v1alpha1", "kind": "AggregationSeries"}
        metadata = {"name": self.name, "annotations": PLAIN_HTTP}
        self.file.write_text(json.dumps(head | {"metadata": metadata, "spec": spec}))
        self._record_reports()
        self.namespace.kubectl("apply", "-f", str(self.file))

    def start(self):
        if not self._is_running:
            self._started.append(self._operators(SERIES_METRICS="true"))
            self._is_running = True

    def kill(self):
        self._started[-1].kill()
        self._is_running = False

    def invite(self, member, file, seconds):
        options = ["-o", file, "--hours", str(seconds / 3600), "--json", "--insecure"]
        access, secret = self.federation.store.keys
        environment = os.environ | {"AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret}
        done = subprocess.run(
            [*CLI, "invite", self.file, member, *options],
            capture_output=True, text=True, check=False, timeout=PATIENCE, env=environment,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        self.warnings |= {one["code"] for one in json.loads(done.stdout)["warnings"]}

    def wait_until_finished(self):
        def has_finished():
            body = self.get()
            status = body.get("status", {})
            return status.get("lastSuccess") == body["spec"]["rounds"] and any(
                (one["type"], one["status"]) == ("Succeeded", "True")
                for one in status["conditions"]
            )

        wait_for("the end of the series", has_finished, PATIENCE)

    def output(self):
        self._record_reports()
        return "\n".join([*(one.log.read_text() for one in self._started), *self._reports])

    def get(self):
        path = f"namespaces/{self.namespace.name}/aggregationseries/{self.name}"
        return self.namespace.api.get(f"apis/gradsharding.dev/v1alpha1/{path}")

    def gauges(self):
        return series_gauges(self._started[-1].get("/metrics"), self.namespace.name, self.name)

    def columns(self):
        """Return the cells of ``kubectl get`` between the name and the age."""
        row = self.namespace.kubectl("get", "aggseries", self.name, "--no-headers").stdout
        return row.split()[1:-1]

    def describe(self, kind, name):
        """Return the output of ``kubectl describe`` as one line."""
        return " ".join(self.namespace.kubectl("describe", kind, name).stdout.split())

    def _record_reports(self):
        found = self.namespace.kubectl("get", "aggseries,agground,events", "-o", "json").stdout
        self._reports += [
            json.dumps(one.get("status") or one.get("message"))
            for one in json.loads(found)["items"]
        ]
