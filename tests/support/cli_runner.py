"""The CLI as the ``Runner`` of a scenario with members."""

import json
import os
import signal
import subprocess
import sys

from support.command_runs import MAIN, RUN
from support.member_scenario import PATIENCE, series_spec


class CliRunner:
    """``gradsharding run`` on a file that is edited while it runs."""

    def __init__(self, desk, changes):
        self._desk = desk
        self.changes = changes
        self.file, self._log = desk.folder / "series.yaml", desk.folder / "runner.log"
        self._process = None
        self._log.touch()

    def apply(self, members, rounds, **updates):
        store = {"endpoint": self._desk.store.endpoint}
        spec = series_spec(self._desk.name, store, members, rounds, **self.changes)
        spec["template"]["updates"] |= updates
        resource = {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationSeries",
            "metadata": {"name": "sites"},
            "spec": spec,
        }
        self.file.write_text(json.dumps(resource))

    def start(self):
        if not self._is_running():
            with self._log.open("a") as log:
                self._process = subprocess.Popen(
                    [sys.executable, "-c", MAIN + RUN, "run", str(self.file)],
                    env=self._desk.environment(),
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )

    def kill(self):
        if self._is_running():
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def invite(self, member, file, seconds):
        # Scenarios also run on Ceph, and as MinIO's root user.
        options = ("-o", str(file), "--hours", str(seconds / 3600), "--insecure")
        status, _, err = self._desk.call("invite", str(self.file), member, *options)
        assert status == 0, err

    def wait_until_finished(self):
        assert self._process.wait(PATIENCE) == 0

    def output(self):
        return self._log.read_text()

    def _is_running(self):
        return self._process is not None and self._process.poll() is None
