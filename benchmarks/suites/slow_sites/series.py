"""Run one policy as a series with members, through ``gradsharding run`` and ``join``."""

from __future__ import annotations

import json
import statistics
import threading
import time
from typing import TYPE_CHECKING, Any, NamedTuple

import safetensors.numpy
from harness.backend import BUCKET
from harness.commands import Commands
from suites.slow_sites import network
from suites.slow_sites.sites import FAST, SLOW
from suites.slow_sites.trainers import Trainers

from gradsharding import sdk
from gradsharding.demo.training import load_digits

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from suites.slow_sites.sites import Setting

    from gradsharding.store.embedded import EmbeddedStore


class Policy(NamedTuple):
    """How a series treats its slow sites. ``exponent`` is None without late updates."""

    label: str
    waits: bool = False
    exponent: float | None = None
    stops_early: bool = False
    evaluates: bool = False


POLICIES = {
    "wait": Policy("Wait for all", waits=True),
    "drop": Policy("Deadline, drop the slow sites", evaluates=True),
    "discounted": Policy("Late updates, exponent 0.5", exponent=0.5),
    "late": Policy("Late updates, exponent 0", exponent=0),
    "stop": Policy("Slow sites stop at the deadline", stops_early=True),
}

_FILE = "series.yaml"
_UNLIMITED = 100_000
_SPARE_ROUNDS = 2


def measure(
    name: str, setting: Setting, store: EmbeddedStore, folder: Path, start: threading.Barrier
) -> dict[str, Any]:
    """Train for the time budget, and return the seconds and accuracy of each model within it.

    The series begins when all parties of ``start`` have their sites running, so that no policy is
    timed while processes start. ``folder`` receives the logs, the result and ``report.html``. The store's
    credentials must be in the environment.
    """
    policy, file = POLICIES[name], folder / _FILE

    def wait_until(condition: Callable[[], bool]) -> None:
        while commands.check() and not condition():
            if start.broken:
                raise threading.BrokenBarrierError
            time.sleep(0.5)

    safetensors.numpy.save_file(network.initial(setting.seed), folder / "initial.safetensors")
    with (
        Trainers(*load_digits(setting.seed), setting, policy.stops_early) as trainers,
        Commands(store, folder) as commands,
    ):
        threading.Thread(target=trainers.serve_forever, daemon=True).start()
        commands.callback(trainers.shutdown)
        file.write_text(_resource(name, setting, _UNLIMITED))
        initial = f"s3://{BUCKET}/{name}/0/model.safetensors"
        commands.run("upload", "initial.safetensors", initial, "--uniform")
        _start_sites(commands, trainers, policy, setting, file)
        start.wait()
        commands.start("run", _FILE)
        wait_until(lambda: 1 in trainers.points)
        begin = trainers.points[1].time
        wait_until(lambda: time.time() > begin + setting.seconds)
        points = [trainers.points[number] for number in sorted(trainers.points)]
        curve = [(round(at - begin, 1), round(value, 4)) for at, value in points]
        result = {
            "label": policy.label,
            "slow_steps": statistics.median(trainers.slow_steps or [0]),
            "curve": [point for point in curve if point[0] <= setting.seconds],
        }
        (folder / "result.json").write_text(json.dumps(result))
        # The runner rejects a limit below its current round, which may advance before it reads the file.
        file.write_text(_resource(name, setting, max(trainers.points) + _SPARE_ROUNDS))
        wait_until(lambda: False)
        commands.run("verify", _FILE, f"--round={max(trainers.points)}")
        commands.run("report", _FILE, "--html=report.html")
    return result


def _start_sites(
    commands: Commands, trainers: Trainers, policy: Policy, setting: Setting, file: Path
) -> None:
    """Start every ``join``, and wait until each has printed that it waits for a round."""
    processes = []
    for site in (*FAST, *SLOW):
        sdk.invite(file, site, output=file.with_name(f"{site}.json"))
        options = [f"--urls={site}.json", "--exec", trainers.command(site, "UPDATE")]
        if policy.evaluates:
            options += ["--evaluate", trainers.command(site, "METRICS")]
        processes.append(commands.start("join", *options, f"--poll={setting.poll_seconds}"))
    while commands.check() and not all(map(commands.output, processes)):
        time.sleep(0.2)


def _resource(name: str, setting: Setting, rounds: int) -> str:
    policy, members = POLICIES[name], (*FAST, *SLOW)
    updates = {
        "bucket": BUCKET,
        "prefix": f"{name}/{{round}}/updates/",
        "minCount": len(members) if policy.waits else len(members) // 2 + 1,
        "deadlineSeconds": 3600 if policy.waits else setting.deadline_seconds,
    }
    spec: dict[str, Any] = {
        "rounds": rounds,
        "members": [{"name": member} for member in members],
        "initialModel": {"key": f"{name}/0/model.safetensors"},
        "pointer": {"bucket": BUCKET, "key": f"{name}/latest.json"},
        "onRoundFailure": "Skip",
        "template": {
            "updates": updates,
            "output": {"bucket": BUCKET, "key": f"{name}/{{round}}/model.safetensors"},
        },
    }
    if policy.exponent is not None:
        spec["lateUpdates"] = {"maxStaleness": setting.max_staleness, "exponent": policy.exponent}
    if policy.evaluates:
        spec["evaluation"] = {}
    kind = {"apiVersion": "gradsharding.dev/v1alpha1", "kind": "AggregationSeries"}
    return json.dumps({**kind, "metadata": {"name": name}, "spec": spec}, indent=1)
