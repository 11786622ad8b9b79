"""Start the example app's servers and sites in three ways."""

from __future__ import annotations

import json
import sys
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from baselines.rounds.workload import SITES
from harness.backend import ROOT
from harness.relay import relay
from minio import Minio
from suites.rounds.deployment import HOST, PROGRAMS, free_ports
from suites.rounds.frameworks import program, start_superlink, start_supernode

if TYPE_CHECKING:
    from subprocess import Popen

    from harness.relay import Relay
    from suites.rounds.deployment import Deployment

APP = ROOT / "examples/flower_digits"
_FUNCTION = PROGRAMS / "digits_function.py"
_COMMAND = sys.executable, "-m", "gradsharding"
_BUCKET = "federation"
_SERIES = f"s3://{_BUCKET}/digits/"


class Running(NamedTuple):
    """A system's servers by role, and its sites with the relay that counts each one's traffic."""

    servers: dict[str, Popen[bytes]]
    sites: dict[Popen[bytes], Relay]


def _start_flower(deployment: Deployment) -> Running:
    port, *node_ports = free_ports(1 + SITES)
    superlink = start_superlink(deployment, port)
    sites = {}
    for site, own in enumerate(node_ports):
        link = deployment.enter_context(relay(f"http://{HOST}:{port}"))
        address = link.endpoint.removeprefix("http://")
        process = start_supernode(deployment, address, own, _node_config(site))
        sites[process] = link
    flwr = program("flower", "flwr")
    deployment.start(flwr, "run", APP, "here", "--stream", _run_config(deployment))
    return Running({"coordinator": superlink}, sites)


def _start_series(deployment: Deployment, uses_app: bool) -> Running:
    store = _start_store(deployment)
    if uses_app:
        model = f"--flower={APP}", _run_config(deployment)
    else:
        deployment.run(sys.executable, _FUNCTION)
        model = "initial.safetensors", f"--rounds={deployment.workload.last_round}"
    deployment.run(*_COMMAND, "init", *model, _SERIES, f"--clients={SITES}")
    coordinator = deployment.start(*_COMMAND, "run", "series.yaml")
    join = *_COMMAND, "join", f"{_SERIES}latest.json"
    sites = {}
    for site in range(SITES):
        if uses_app:
            trainer = [f"--flower={APP}", f"--node-config={_node_config(site)}"]
        else:
            trainer = [f"--function={_FUNCTION}:train"]
            deployment.environment["GRADSHARDING_SITE_INDEX"] = str(site)
            deployment.environment["GRADSHARDING_SITE_COUNT"] = str(SITES)
        link = deployment.enter_context(relay(deployment.environment["AWS_ENDPOINT_URL"]))
        access = f"--client=site-{site}", f"--endpoint={link.endpoint}"
        process = deployment.start(*join, *access, *trainer)
        sites[process] = link
    return Running({"coordinator": coordinator, "store": store}, sites)


def _start_store(deployment: Deployment) -> Popen[bytes]:
    file = deployment.folder / "store.json"
    store = deployment.start(sys.executable, PROGRAMS / "our_store.py")
    deployment.wait_for("the embedded store", file.exists)
    endpoint, *keys = json.loads(file.read_text())
    names = "AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"
    deployment.environment |= dict(zip(names, (endpoint, *keys), strict=True))
    client = Minio(endpoint.removeprefix("http://"), *keys, secure=False, region="us-east-1")
    client.make_bucket(_BUCKET)
    return store


def _run_config(deployment: Deployment) -> str:
    rounds = deployment.workload.last_round
    return f"--run-config=num-server-rounds={rounds} min-nodes={SITES} fraction-evaluate=0.0"


def _node_config(site: int) -> str:
    return f"partition-id={site} num-partitions={SITES}"


START = {
    "flower": _start_flower,
    "bridge": partial(_start_series, uses_app=True),
    "function": partial(_start_series, uses_app=False),
}
