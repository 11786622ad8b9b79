"""Test the NVFlare adapter in NVFlare's simulator, with a real store.

The documented example is compared with the same job without a store, and other jobs have faulty
clients. ``make nvflare`` creates NVFlare's environment and runs these tests.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path

import numpy as np
import pytest
from install.environments import block
from support.address_check import guarded_path

from gradsharding.client import Store, download, load, upload

ROOT = Path(__file__).parents[3]
NVFLARE = ROOT / ".venv-nvflare"
LOOPBACK = ROOT / "tests/support/nvflare_loopback"
pytestmark = [
    pytest.mark.framework,
    pytest.mark.skipif(not (NVFLARE / "ready").exists(), reason="no NVFlare here: make nvflare"),
    pytest.mark.timeout(1000),
    pytest.mark.xdist_group("seaweedfs"),
]
WEIGHTS = {1: 17, 2: 24, 3: 31}
NAMES = ("weight", "bias", "scale")
BEGUN = {name: np.full(3, number, np.float32) for number, name in enumerate(NAMES)}
WITHOUT_STORE = {  # replacements that turn the example into a plain NVFlare job
    "from gradsharding.nvflare import Place, StoreFedAvg, StoreFilter": "from nvflare.app_common.workflows.fedavg import FedAvg",
    'place = Place(os.environ["AWS_ENDPOINT_URL"], "federation")\n': "",
    'StoreFedAvg(place=place, folder="nvflare", ': "FedAvg(",
    "job.to_clients(StoreFilter(place))\n": "",
}


def example(folder, changes):
    """Write the two documented files into a new folder."""
    train = block("docs/guides/nvflare.md", "flare.init()")
    train = train.replace("gradsharding.nvflare.client", "nvflare.client")
    job = block("docs/reference/adapters.md", "FedJob(")
    for one, other in changes.items():
        assert one in job
        job = job.replace(one, other)
    folder.mkdir()
    (folder / "train.py").write_text(train)
    (folder / "job.py").write_text(job)
    return folder


class Ran:
    """Runs the jobs, and gives access to their logs, workspaces and bucket."""

    def __init__(self, seaweedfs, folder):
        self.folder, self.bucket = folder, seaweedfs.create_bucket("nvflare-jobs")
        self._store = Store(
            seaweedfs.endpoint, self.bucket.name, seaweedfs.access_key, seaweedfs.secret_key
        )
        environment = {
            **os.environ,
            "AWS_ENDPOINT_URL": seaweedfs.endpoint,
            "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
            "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
            "PATH": f"{ROOT}/.venv/bin{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": guarded_path(LOOPBACK, ROOT / "operator", ROOT / "reducer_image"),
        }
        wrong = Path(__file__).with_name("nvflare_jobs.py")
        changes = {'"federation"': f'"{self.bucket.name}"'}
        upload(BEGUN, self._store, "begun.safetensors", num_examples=1)
        programs = {  # concurrently, since a simulator mostly waits
            "stored": (example(folder / "stored", changes), "job.py"),
            "plain": (example(folder / "plain", WITHOUT_STORE), "job.py"),
            "trained": (folder, wrong, self.bucket.name, "trained"),
            "continued": (folder, wrong, self.bucket.name, "continued"),
        }
        running = {}
        for name, (at, *command) in programs.items():
            with (folder / f"{name}.log").open("wb") as log:
                running[name] = subprocess.Popen(
                    [NVFLARE / "bin/python", *command],
                    env=environment,
                    cwd=at,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
        try:
            ended = {name: process.wait(900) for name, process in running.items()}
        except BaseException:
            for process in running.values():  # with its clients
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            raise
        self.logs = {name: (folder / f"{name}.log").read_text() for name in programs}
        assert not any(ended.values()), "\n".join(log[-4000:] for log in self.logs.values())
        self.last = self.model_location("trained")["key"]

    def model_location(self, job, workspace="."):
        """Read the model's location from a job's result."""
        return json.loads(self.of_server(job, f"{workspace}/server/simulate_job/model.json"))

    def of_server(self, job, name):
        return (self.folder / job / name).read_text()

    def model(self, key):
        path = self.folder / "model.safetensors"
        download(self._store, key, path)
        return {name: np.array(tensor) for name, tensor in load(path).items()}

    def of_round(self, number):
        return self.last.replace("/3/", f"/{number}/")

    def manifest(self, number):
        return json.loads(self.bucket.get(f"{self.of_round(number)}.manifest.json"))


@pytest.fixture(scope="module")
def ran(seaweedfs, tmp_path_factory):
    return Ran(seaweedfs, tmp_path_factory.mktemp("nvflare"))


def trained(model, client, number, names=NAMES):
    """Reproduce the update that train.py computes."""
    random = np.random.default_rng([client, number])
    return {
        name: model[name] + np.asarray(random.standard_normal(model[name].shape), np.float32)
        for name in names
    }


def mean(models):
    """Compute the reference mean: a float64 sum in client order, rounded once."""
    weight = sum(WEIGHTS[client] for client in models)
    total = {
        name: sum(WEIGHTS[client] * models[client][name].astype(np.float64) for client in models)
        for name in NAMES
    }
    return {name: (one / weight).astype(np.float32) for name, one in total.items()}


def same_bits(one, other):
    return set(one) == set(other) and all(
        one[name].shape == other[name].shape and one[name].tobytes() == other[name].tobytes()
        for name in one
    )


def test_documented_job_matches_nvflare_fedavg(ran):
    """Within NVFlare's float32 rounding: two values of up to 7, over three rounds."""
    stored = ran.model(ran.model_location("stored", "workspace")["key"])["numpy_key"]
    plain = np.load(ran.folder / "plain/workspace/server/simulate_job/models/server.npy")
    assert np.allclose(stored, plain, rtol=0, atol=3 * 2 * 8 * 2.0**-23)
    assert np.allclose(stored, np.arange(8), atol=0.1), "the model did not learn the labels"


@pytest.mark.parametrize(
    ("number", "clients"),
    [
        pytest.param(0, (1, 2, 3), id="all"),
        pytest.param(1, (1, 3), id="one sent NaN"),
        pytest.param(2, (1,), id="one sent a difference, one trained on half an example"),
        pytest.param(3, (1, 2), id="one failed"),
    ],
)
def test_round_is_the_mean_of_its_participants(ran, number, clients):
    before = ran.model(ran.of_round(number - 1) if number else _initial(ran))
    expected = mean({client: trained(before, client, number) for client in clients})
    assert same_bits(ran.model(ran.of_round(number)), expected)


def _initial(ran):
    return ran.last.replace("/3/model.", "/initial.")


def test_skipped_clients_are_logged(ran):
    (excluded,) = ran.manifest(1)["excluded"]
    assert "site-2" in str(excluded)
    for pattern in (
        r"site-2 is skipped.*ParamsType\.FULL",
        r"site-3 is skipped.*NUM_STEPS_CURRENT_ROUND.*31\.5",
        r"site-3 is skipped.*timed out",
    ):
        assert len(re.findall(pattern, ran.logs["trained"])) == 1, pattern


def test_arrays_do_not_pass_through_the_server(ran):
    """By NVFlare's byte counters, all messages of four rounds are smaller than one model."""
    pools = json.loads(ran.of_server("trained", "server/pool_stats/simulator_cell_stats.json"))
    megabytes = sum(
        step["total"]
        for name in ("received_msg_sizes", "sent_msg_sizes")
        for steps in pools[f"{name}@server.simulate_job"]["pool"]["cat_data"].values()
        for step in steps
        if step
    )
    assert 0 < megabytes < 1.2


def test_client_metrics_stop_a_job_early(ran):
    """The job has nine rounds, and stops after round 3."""
    assert "/3/model.safetensors" in ran.last


def test_job_resumes_from_stored_model(ran):
    (update,) = (one.key for one in ran.bucket.list("continued/") if "/7/updates/" in one.key)
    assert same_bits(ran.model(update), trained(BEGUN, 1, 7, sorted(NAMES)))


def test_round_without_quorum_aborts_the_job(ran):
    """One of two required clients dies."""
    log = ran.of_server("continued", "server/log.txt")
    assert re.search("site-2 is skipped.*timed out", log)
    assert re.search("FATAL_SYSTEM_ERROR.*1 usable update.*nvflare-jobs/.*at least 2", log)
    assert "Traceback" not in log


def test_misconfigured_job_reports_a_fix(ran):
    log = ran.logs["trained"]
    assert re.search("site-9 is skipped.*StoreFilter", log)
    assert re.search("StoreFedAvg.*persistor.*initial_model", log)
    assert re.search("StoreFedAvg.*aggregation_weights.*aggregation=", log)


def test_round_fails_if_every_client_fails(ran):
    assert "without any result: QuorumNotMet" in ran.logs["trained"]


def test_job_with_a_persistor_warns_where_the_trained_model_is(ran):
    assert re.search(f"WARNING.*persistor.*{ran.last}", ran.of_server("trained", "server/log.txt"))
