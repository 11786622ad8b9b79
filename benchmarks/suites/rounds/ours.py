"""Run a GradsSharding series with default settings, and break its rounds down."""

from __future__ import annotations

import json
import secrets
from itertools import pairwise
from statistics import mean
from typing import TYPE_CHECKING

import safetensors.numpy
import urllib3
from baselines.rounds.workload import SITES
from minio import Minio
from suites.rounds.deployment import HOST, PROGRAMS, cpu_seconds, free_ports, listens

if TYPE_CHECKING:
    from pathlib import Path

    from suites.rounds.deployment import Deployment

UNCOMPRESSED = "F32"
_BUCKET, _PREFIX = "federation", "series/"


class Series:
    """A running store, ``gradsharding run`` and one process per site.

    ``python`` selects the version of all three. Without ``minio``, the store is the embedded one.
    """

    def __init__(
        self, deployment: Deployment, python: str, encoding: str, minio: Path | None
    ) -> None:
        self._deployment, self._workload = deployment, deployment.workload
        endpoint, *keys = self._start_minio(minio) if minio else self._start_embedded(python)
        # MinIO accepts connections before it serves requests, and then asks for a minute's pause.
        retries = urllib3.Retry(
            10, backoff_factor=0.1, status_forcelist=[503], respect_retry_after_header=False
        )
        pool = deployment.enter_context(urllib3.PoolManager(retries=retries))
        host = endpoint.removeprefix("http://")
        self._client = Minio(host, *keys, secure=False, region="us-east-1", http_client=pool)
        self._client.make_bucket(_BUCKET)
        names = "AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"
        deployment.environment |= dict(zip(names, (endpoint, *keys), strict=True))
        initial = deployment.folder / "initial.safetensors"
        safetensors.numpy.save_file(self._workload.initial(), initial)
        options = [f"--clients={SITES}", f"--rounds={self._workload.last_round}"]
        if encoding != UNCOMPRESSED:
            options.append(f"--compression={encoding}")
        command = python, "-m", "gradsharding"
        deployment.run(*command, "init", initial, f"s3://{_BUCKET}/{_PREFIX}", *options)
        initial.unlink()
        self._coordinator = deployment.start(*command, "run", "series.yaml")
        for site, link in enumerate(deployment.links(endpoint)):
            arguments = str(site), link, _BUCKET, f"{_PREFIX}latest.json"
            deployment.start(python, PROGRAMS / "our_site.py", *arguments)

    def server_cpu(self) -> dict[str, float]:
        """Return the CPU seconds so far of everything but the sites."""
        coordinator, reducers = cpu_seconds(self._coordinator.pid)
        store = sum(cpu_seconds(self._store.pid))
        return {"coordinator": coordinator, "reducers": reducers, "store": store}

    def stages(self, round_: int) -> dict[str, float]:
        """Split a round's seconds. A stage ends when the last site has completed it."""

        def last(number: int, event: str) -> float:
            return max(one["time"] for one in self._workload.records(number, event))

        key = f"{_PREFIX}{round_}/model.safetensors.manifest.json"
        manifest = json.loads(self._client.get_object(_BUCKET, key).data)
        ends = {
            "": last(round_, "received"),
            "train": last(round_, "trained"),
            "upload": last(round_, "uploaded"),
            "notice": manifest["reduce_started"],
            "aggregate": manifest["committed"],
            "pointer": last(round_ + 1, "seen"),
            "download": last(round_ + 1, "received"),
        }
        return {stage: ends[stage] - ends[before] for before, stage in pairwise(ends)}

    def site_cpu(self, round_: int) -> dict[str, float]:
        """Return a site's mean CPU seconds in each call, without the stand-in for training."""

        def used(number: int, event: str) -> float:
            return mean(one["cpu"] for one in self._workload.records(number, event))

        ends = {
            "": used(round_, "trained"),
            "upload": used(round_, "uploaded"),
            "wait": used(round_ + 1, "seen"),
            "download": used(round_ + 1, "received"),
        }
        return {call: ends[call] - ends[before] for before, call in pairwise(ends)}

    def _start_embedded(self, python: str) -> list[str]:
        file = self._deployment.folder / "store.json"
        self._store = self._deployment.start(python, PROGRAMS / "our_store.py")
        self._deployment.wait_for("the embedded store", file.exists)
        return json.loads(file.read_text())

    def _start_minio(self, program: Path) -> list[str]:
        deployment, (port,) = self._deployment, free_ports(1)
        user, password = secrets.token_hex(8), secrets.token_hex(16)
        deployment.environment |= {
            "MINIO_ROOT_USER": user,
            "MINIO_ROOT_PASSWORD": password,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
        }
        options = f"--address={HOST}:{port}", "--certs-dir=certs"
        self._store = deployment.start(program, "server", *options, deployment.folder / "store")
        deployment.wait_for("MinIO", lambda: listens(port))
        return [f"http://{HOST}:{port}", user, password]
