"""Restart an operator process beside hundreds of old series, and print its time and memory.

SOAK_SERIES sets the number of series. The API server is a mock, the store is served from memory, and
the reducer runs in a thread of the operator. Series without summaries must replay their histories.
The test does not wait for that, so the peak covers only the beginning of the replay.
"""

import os
import re
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from simulation.features import members, series_spec
from support.kubernetes_mock import NAMESPACE, ROUNDS, SERIES
from support.long_history import update_body, write_history
from support.operator_series import FEDAVG
from support.pointers import write_pointer
from support.ports import reserve_ports
from support.series_kit import series as series_resource
from support.strict_s3.served_memory import ServedMemory

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._coordinator.series.stepping.step import SeriesStepper
from gradsharding._coordinator.series.summary import (
    commit_of,
    read_summary,
    summary_key,
    write_summary,
)
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import parse_series

COUNT = int(os.environ.get("SOAK_SERIES", "300"))
AGE = 1000
MEMBERS = "abcd"
MEMORY_LIMIT_MIB = 512
SETTLE_SECONDS = 15
TIMEOUT_SECONDS = 900


class OldSeries:
    """A series in a bucket of its own, so that the memory store lists it quickly."""

    def __init__(self, world, name):
        rules = {"best": {"metric": "loss", "mode": "Min"}, "retention": {"rounds": 2}}
        spec = series_spec(rounds=2 * AGE, members=members(MEMBERS), **rules)
        template = spec["template"]
        template["store"] = FEDAVG["store"]
        template["updates"]["deadlineSeconds"] = 86_400
        for location in (spec["pointer"], template["updates"], template["output"]):
            location["bucket"] = name
        resource = series_resource() | {"metadata": {"name": name}, "spec": spec}
        self.spec = parse_series(resource)
        self.bucket = world.store.bucket(name)
        self._open_round = AGE + 1
        write_history(self.bucket, self.spec, AGE)
        write_pointer(self.bucket, self.spec, SeriesState.AGGREGATING, AGE, before=AGE)
        world.cluster.create(SERIES, NAMESPACE, resource)

    def summarize(self):
        session = SeriesSession(self.spec, *[self.bucket] * 3)
        stepper = SeriesStepper(session, in_process=False)
        paused = replace(self.spec, suspend=True)
        while stepper.step(paused, {}, (0, 0)).delay == 0:
            pass
        return read_summary(self.spec, self.bucket)

    def store_summary(self, summary):
        commit = commit_of(committed_manifest(self.bucket, self.spec.output_key(AGE)))
        write_summary(self.spec, self.bucket, AGE, commit, summary)

    def deliver(self):
        """Make the open round ready. The series is then ``is_open`` once the next one collects."""
        _, prefix = self.spec.updates_location(self._open_round)
        for name in MEMBERS:
            self.bucket.put(f"{prefix}{name}.safetensors", update_body(loss=1.0))
        self._open_round += 1

    def is_open(self):
        key = self.spec.pointer.key
        body = self.bucket.get(key)
        return body is not None and Pointer.from_json(body, key).collects(self._open_round)


@contextmanager
def operator_process(endpoint, log_path):
    environment = os.environ | {
        "GRADSHARDING_REDUCER_IMAGE": "image",
        "GRADSHARDING_ALLOWED_ENDPOINTS": "store.svc",
        "GRADSHARDING_PORT": str(*reserve_ports(1)),
    }
    command = [sys.executable, "-m", "support.inline_operator", endpoint]
    tests = Path(__file__).parents[3]
    with (
        log_path.open("ab") as log,
        subprocess.Popen(command, cwd=tests, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def seconds_until(condition, process):
    begun = time.monotonic()
    while not condition():
        assert process.poll() is None, "the operator has exited"
        assert time.monotonic() - begun < TIMEOUT_SECONDS
        time.sleep(0.2)
    return time.monotonic() - begun


def has_opened(world, everyone):
    """Return whether every series collects, and its round has a status."""
    if not all(series.is_open() for series in reversed(everyone)):
        return False
    return all("status" in round_ for round_ in world.cluster.all(ROUNDS))


def measure_restart(everyone, front, log_path):
    last = everyone[-1]  # its round is the last that the operator lists
    last.deliver()
    front.reads.clear()
    pointers = [(series.bucket.name, series.spec.pointer.key) for series in everyone]
    with operator_process(front.endpoint, log_path) as process:
        ready = seconds_until(last.is_open, process)
        resumed = ready + seconds_until(lambda: front.reads.issuperset(pointers), process)
        last.deliver()
        following = seconds_until(last.is_open, process)
        time.sleep(SETTLE_SECONDS)
        status = Path(f"/proc/{process.pid}/status").read_text(encoding="utf-8")
    return {
        "ready round (s)": ready,
        "all series resumed (s)": resumed,
        "next ready round (s)": following,
        "peak RSS (MiB)": int(re.search(r"VmHWM:\s*(\d+)", status)[1]) / 1024,
        "manifests read": sum(key.endswith(MANIFEST_SUFFIX) for _, key in front.reads.copy()),
        "load": os.getloadavg()[0],
    }


@pytest.mark.soak
@pytest.mark.timeout(0)
@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
def test_restart_beside_many_old_series(world, tmp_path):
    now = world.store.now()
    world.store.now = lambda: now  # equal histories can share one summary
    everyone = [OldSeries(world, f"old-{number:03}") for number in range(COUNT)]
    world.store.now = time.time
    summary = everyone[0].summarize()
    assert None not in summary
    for series in everyone:
        series.store_summary(summary)

    log_path = tmp_path / "operator.log"
    with ServedMemory(world.store) as front:
        with operator_process(front.endpoint, log_path) as process:
            seconds_until(lambda: has_opened(world, everyone), process)
        for case in ("with summaries", "without summaries"):
            figures = measure_restart(everyone, front, log_path)
            print(f"\n{case}:", {name: round(value, 1) for name, value in figures.items()})
            assert figures["peak RSS (MiB)"] < MEMORY_LIMIT_MIB
            for series in everyone:
                series.bucket.delete([summary_key(series.spec)])
