"""A series from ``init`` meets an outage in every round, and nobody restarts anything.

The sites are ``join`` processes, and north runs the last release.
"""

import os
import subprocess
import sys
import time
from contextlib import ExitStack, closing

import pytest
import safetensors.numpy
import yaml
from support.address_check import guarded_path
from support.e2e.federation import data_section
from support.e2e.operator_process import CLI
from support.e2e.outages import DOCUMENT_BYTES, Outages
from support.e2e.training import POINTER, model_key
from support.e2e.waiting import wait_for
from support.earlier_release import LAST_VERSION, export
from support.member_scenario import PATIENCE, START, STEPS, Site

from gradsharding.api.pointer import Pointer
from gradsharding.kube.rounds.status import find_condition

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

ROUNDS = range(1, 5)
DEADLINE_SECONDS = 15
FUNCTION_TIMEOUT_SECONDS = 20


class Study:
    """A series in a bucket of its own, and its sites, whose trainers wait until they are released."""

    def __init__(self, stack, namespace, store, folder):
        folder.mkdir()
        self._stack = stack
        self._namespace = namespace
        self._folder = folder
        self._federation = store.federation()
        stack.callback(self._federation.remove)
        self._name = self._federation.name
        self.sites = {name: Site(name, folder, sys.executable) for name in STEPS}

    def start(self, outages, release):
        series = self._init()
        outages.route(series)
        series["spec"]["template"]["function"] = {"timeoutSeconds": FUNCTION_TIMEOUT_SECONDS}
        (self._folder / "series.yaml").write_text(yaml.safe_dump(series))
        self._run("invite series.yaml --all --insecure")
        self._stack.callback(self._stop)
        for name, site in self.sites.items():
            (self._folder / f"{name}.json").rename(site.file)
            if name == "north":
                start_from_release(site, release)
            else:
                site.start()
        self._namespace.apply(series)

    def wait_until_training(self, number):
        for site in self.sites.values():
            site.wait_until_training(number)

    def release(self, number):
        for site in self.sites.values():
            site.release(number)

    def deliver(self, number, name):
        site = self.sites[name]
        site.release(number)
        site.wait_for("its delivery", lambda: f"round {number}: uploaded" in site.log)

    def wait_for_cause(self, number, reason, *words):
        """Wait until the status gives this cause for the round, and return its message."""

        def find_message():
            status = self._status()
            condition = find_condition(status, "Succeeded")
            assert (status["round"], condition["status"]) == (number, "Unknown"), status
            message = condition["message"]
            if condition["reason"] == reason and all(word in message for word in words):
                return message
            return None

        wait_for(f"round {number}", lambda: self._status().get("round") == number)
        return wait_for(f"{reason} with {words}", find_message, PATIENCE, every=0.5)

    def wait_for_new_deadline(self, number):
        def read_deadline():
            pointer = Pointer.from_json(self._federation.bucket.get(POINTER), POINTER)
            assert (pointer.round, pointer.has_ended) == (number, False)
            return pointer.deadline

        previous = read_deadline()
        wait_for("a new deadline", lambda: read_deadline() > previous, PATIENCE, every=0.5)

    def finish(self):
        """Check that every round succeeds, and return the data of each model."""
        for site in self.sites.values():
            assert site.process.wait(PATIENCE) == 0, site.name
        wait_for("the end of the series", lambda: "completionTime" in self._status())
        status = self._status()
        assert find_condition(status, "Succeeded")["status"] == "True"
        assert (status["succeeded"], status["skipped"]) == (len(ROUNDS), 0)
        models = [self._federation.result(model_key(number)) for number in ROUNDS]
        for site in self.sites.values():
            assert data_section(site.model) == models[-1], site.name
        return models

    def _init(self):
        safetensors.numpy.save_file({"w": START}, self._folder / "model.safetensors")
        # With a smaller quorum, the bits would depend on which sites return before a deadline.
        self._run(
            f"init model.safetensors s3://{self._name}/training/ --name {self._name} "
            f"--endpoint {self._federation.endpoint} --method FedAdam --rounds {len(ROUNDS)} "
            f"--members {','.join(STEPS)} --min-clients {len(STEPS)} --deadline {DEADLINE_SECONDS}"
        )
        return yaml.safe_load((self._folder / "series.yaml").read_text())

    def _run(self, arguments):
        access_key, secret_key = self._federation.store.keys
        keys = {"AWS_ACCESS_KEY_ID": access_key, "AWS_SECRET_ACCESS_KEY": secret_key}
        command = [*CLI, *arguments.split()]
        subprocess.run(command, cwd=self._folder, env=os.environ | keys, check=True)

    def _status(self):
        path = f"namespaces/{self._namespace.name}/aggregationseries/{self._name}"
        series = self._namespace.api.get(f"apis/gradsharding.dev/v1alpha1/{path}")
        return (series or {}).get("status", {})

    def _stop(self):
        for site in self.sites.values():
            site.kill()
            print(f"--- {site.name}\n{site.log}")  # pytest shows it after a failure
        print(f"--- status\n{self._status()}")
        self._namespace.kubectl("delete", "aggseries", self._name, "--ignore-not-found")


def start_from_release(site, release):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", guarded_path(release / "operator", release / "reducer_image"))
        assert LAST_VERSION in subprocess.check_output([*CLI, "--version"], text=True)
        site.start()


def fill_store_for_sites(study, outages, number):
    study.deliver(number, "north")
    with outages.fill_store():
        study.release(number)
        for name in ("south", "west"):
            site = study.sites[name]
            site.wait_for("the full store", lambda site=site: "is full" in site.log)
        study.wait_for_cause(number, "StoreDenied", "is full")
        time.sleep(DEADLINE_SECONDS)  # the outage must outlast the deadline


def fill_store_for_functions(study, outages, number):
    functions = outages.internal.hold(lambda request: request.is_from_reducer)
    study.release(number)
    functions.wait(seconds=PATIENCE)
    with outages.fill_store(DOCUMENT_BYTES):
        functions.release()
        study.wait_for_cause(number, "StoreUnreachable", "functions", "is full")


def cut_functions(study, outages, number):
    with outages.cut_functions():
        study.release(number)
        study.wait_for_cause(number, "StoreUnreachable", "functions", outages.internal.endpoint)


def cut_sites(study, outages, number):
    study.deliver(number, "west")
    with outages.cut_sites():
        study.release(number)
        for _ in range(3):
            study.wait_for_new_deadline(number)
        message = study.wait_for_cause(number, "MembersSilent", "north", "south")
        assert "west" not in message


OUTAGES = (fill_store_for_sites, fill_store_for_functions, cut_functions, cut_sites)


@pytest.mark.usefixtures("operator")
def test_outages_cost_no_round_and_change_no_bit(namespace, store, proxy, tmp_path):
    release = export(tmp_path / "release", "operator", "reducer_image")
    with closing(Outages(store.address, proxy.host)) as outages, ExitStack() as stack:
        undisturbed = Study(stack, namespace, store, tmp_path / "undisturbed")
        undisturbed.start(outages, release)
        for number in ROUNDS:
            undisturbed.release(number)
        expected = undisturbed.finish()

        study = Study(stack, namespace, store, tmp_path / "disturbed")
        study.start(outages, release)
        for number, disturb in zip(ROUNDS, OUTAGES, strict=True):
            study.wait_until_training(number)
            disturb(study, outages, number)
        assert study.finish() == expected
