"""Train through a bucket despite dying clients, NaN updates and repeated operator crashes.

The accuracy is compared with the same training run in memory without faults. E2E_SERIES_ROUNDS
sets the number of rounds (default 30).
"""

import os
import subprocess
import sys
import time

import numpy as np
import pytest
import safetensors.numpy
import yaml
from support.e2e import digits_client
from support.e2e.digits_client import updated
from support.e2e.figures import measured
from support.e2e.operator_process import CLI
from support.e2e.series import Series
from support.e2e.waiting import wait_for
from support.round_kit import mean

from gradsharding._tools.demo import training
from gradsharding._tools.verification.verify import verify
from gradsharding.api.pointer import SeriesState

pytestmark = [pytest.mark.cluster, pytest.mark.soak, pytest.mark.timeout(600)]

ROUNDS = int(os.environ.get("E2E_SERIES_ROUNDS", "30"))
RESTARTS, CLIENTS, SEED = 5, 10, 3
DYING = {8: ROUNDS // 6, 9: ROUNDS // 3}
"""The round in which each of these clients dies."""
LIVING = CLIENTS - len(DYING)
SHAPE = (64, 128, training.CLASSES)
TOLERANCE = 0.03
"""Allowed accuracy difference; two or three of the ten clients are missing from every round."""
INITIAL = "training/0/model.safetensors"


class Clients:
    """Client processes with no credentials or endpoint in their environment."""

    def __init__(self, folder, urls, shares):
        self._logs = [folder / f"client-{number}.log" for number in range(len(shares))]
        self._running = []
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("AWS_", "MINIO_", "S3_", "KUBE"))
        }
        for number, share in enumerate(shares):
            digits = folder / f"digits-{number}.npz"
            np.savez(digits, x=share.x, y=share.y)
            words = [urls / f"client-{number}.json", digits, number, SEED, LIVING]
            with self._logs[number].open("wb") as log:
                self._running.append(
                    subprocess.Popen(
                        [sys.executable, digits_client.__file__, *map(str, words)],
                        stdout=log, stderr=log, env=environment | {"OPENBLAS_NUM_THREADS": "1"},
                    )
                )  # fmt: skip

    def kill(self, number):
        self._running[number].kill()
        assert self._running[number].wait(10) < 0, self._logs[number].read_text()

    def ends(self):
        """Wait for all clients and return their exit statuses."""
        wait_for("the clients end", lambda: all(one.poll() is not None for one in self._running))
        return [one.returncode for one in self._running]

    def output(self, number):
        return self._logs[number].read_text().splitlines()

    def stop(self):
        for one in self._running:
            one.kill()
            one.wait(10)


@pytest.fixture
def start_clients(tmp_path):
    started = []

    def start(urls, shares):
        started.append(Clients(tmp_path, urls, shares))
        return started[-1]

    yield start
    for one in started:
        one.stop()


def shares_of(train):
    split = training.dirichlet_split(train.y, CLIENTS, alpha=1.0, seed=SEED)
    return [train.take(indices) for indices in split]


def without_faults(model, shares):
    """Run the same training in memory without faults."""
    for number in range(1, ROUNDS + 1):
        rows = [
            (updated(model, share, SEED, client, number), len(share))
            for client, share in enumerate(shares)
        ]
        model = mean(rows)
    return model


def upload_urls(series, folder):
    """Issue each client's URL file with the CLI."""
    file = folder / "series.yaml"
    file.write_text(yaml.safe_dump(series))
    names = [f"client-{number}" for number in range(CLIENTS)]
    subprocess.run(
        [*CLI, "upload-urls", str(file), *names, "--dir", str(folder / "urls"), "--hours", "1", "--insecure"],
        check=True, timeout=60,
    )  # fmt: skip
    return folder / "urls"


def test_thirty_rounds_with_url_only_clients(
    rough_namespace, operators, federation, start_clients, tmp_path
):
    train, test = training.load_digits(SEED)
    shares, initial = shares_of(train), training.initial(SHAPE, SEED)
    federation.bucket.put(INITIAL, safetensors.numpy.save(initial))
    begun, operator = time.monotonic(), operators()
    series = Series(
        rough_namespace,
        federation,
        "digits",
        {
            "updates_minCount": LIVING - 1,
            "updates_maxCount": LIVING,
            "aggregation_invalidUpdatePolicy": "Exclude",
            "function_shards": 1,
        },
        rounds=ROUNDS,
        initialModel={"key": INITIAL},
        history=3,
    )
    clients = start_clients(upload_urls(series.manifest, tmp_path), shares)
    expected = training.accuracy(without_faults(initial, shares), test)

    restarts = {ROUNDS * turn // (RESTARTS + 1): turn % 2 for turn in range(1, RESTARTS + 1)}
    for number in range(1, ROUNDS + 1):
        series.until_begun(number)
        for client, round_ in DYING.items():
            if round_ == number:
                clients.kill(client)
        if number in restarts:
            if restarts[number]:  # else while it waits for updates
                series.until_planned(number)
            operator.kill()
            operator = operators()
    series.until(ROUNDS, SeriesState.FINISHED)
    seconds = time.monotonic() - begun

    assert f"{ROUNDS} of {ROUNDS}" in series.until_reason("Finished")["message"]
    ends = clients.ends()
    for client in range(LIVING):
        assert ends[client] == 0, clients.output(client)
        assert clients.output(client)[-1] == "Finished"
    assert_outputs(federation)
    last = federation.bucket.get(f"training/{ROUNDS}/model.safetensors")
    found = training.accuracy(safetensors.numpy.load(last), test)
    assert abs(found - expected) <= TOLERANCE, (found, expected)
    before = training.accuracy(initial, test)
    assert expected > before + 0.3, "the training teaches something"
    measured(f"series: {ROUNDS} rounds, {CLIENTS} clients, {RESTARTS} restarts", seconds, "s")
    measured("series: accuracy in the end", 100 * found, "%")
    measured("series: accuracy without faults", 100 * expected, "%")


def assert_outputs(federation):
    """Assert that every output verifies and includes only clients that sent finite values."""
    for number in range(1, ROUNDS + 1):
        key = f"training/{number}/model.safetensors"
        assert verify(federation.bucket, federation.bucket, key).difference is None
        document = federation.document(key)
        nan = f"client-{number % LIVING}.safetensors"
        excluded = [row["key"].rsplit("/", 1)[1] for row in document["excluded"]]
        if number > max(DYING.values()):
            assert excluded == [nan]
        # While more clients are alive than maxCount, the NaN update may arrive too late to count.
        assert excluded in ([nan], [])
        assert nan not in [row["key"].rsplit("/", 1)[1] for row in document["participants"]]
        assert len(document["participants"]) == LIVING - len(excluded)
        assert federation.is_clean(key), federation.leftovers(key)
