"""Run the embedded store with request counters, TLS and per-function rate limits.

SeaweedFS counts requests and bytes itself, so every system is measured the same way. TLS uses a self-signed
certificate that is generated for each run.
"""

from __future__ import annotations

import contextlib
import random
import re
import shutil
import subprocess
import time
import urllib.request
from dataclasses import dataclass
from itertools import islice
from math import inf
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._coordinator.planning.sizing.cheapest import (
    CONNECTION_RATE,
    FUNCTION_RATE,
    REQUEST_SECONDS,
)
from gradsharding._shared.store.embedded import EmbeddedStore, find_weed
from gradsharding._shared.store.embedded.seaweedfs import is_free

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.native import Native

PUT_CLASS = frozenset({"PUT", "POST", "LIST", "COPY"})
"""Requests that S3 prices as PUT. DELETE is free, and the rest are priced as GET."""

_SETTLE_SECONDS = 0.1


class Traffic(NamedTuple):
    """Requests by price class, and the bytes that the store sent and received."""

    gets: int
    puts: int
    bytes_out: int
    bytes_in: int

    def since(self, before: Traffic) -> Traffic:
        """Return the difference from an earlier reading."""
        return Traffic(*(now - then for now, then in zip(self, before, strict=True)))


@dataclass(frozen=True)
class MeasuredStore:
    """A running store. ``ca_file`` is the certificate of ``https_port``."""

    server: EmbeddedStore
    metrics_port: int
    https_port: int
    ca_file: Path

    def access(self, bucket: str, endpoint: str | None = None) -> dict[str, str]:
        """Return the connection fields of a baseline's job."""
        server = self.server
        endpoint = endpoint or server.endpoint
        ca = {"ca_file": str(self.ca_file)} if endpoint.startswith("https:") else {}
        return {
            "endpoint": endpoint,
            "access_key": server.access_key,
            "secret_key": server.secret_key,
            "region": server.region,
            "bucket": bucket,
            **ca,
        }

    def traffic(self, bucket: str) -> Traffic:
        """Return the counters of a bucket.

        The store counts a request after responding, so this polls until no request is in flight and two
        readings agree.
        """
        before = None
        while True:
            found = self._counters(bucket)
            if found is not None and found == before:
                return found
            before = found
            time.sleep(_SETTLE_SECONDS)

    def cpu_seconds(self) -> float:
        """Return the store's CPU time so far."""
        found = re.search(r"^process_cpu_seconds_total (\S+)", self._metrics(), re.MULTILINE)
        assert found is not None, "the Prometheus client exports this on Linux"
        return float(found[1])

    def _counters(self, bucket: str) -> Traffic | None:
        metrics = self._metrics()
        return None if requests_in_flight(metrics) else parse_counters(metrics, bucket)

    def _metrics(self) -> str:
        url = f"http://127.0.0.1:{self.metrics_port}/metrics"
        with urllib.request.urlopen(url, timeout=10) as response:
            return response.read().decode()


def requests_in_flight(metrics: str) -> int:
    """Return the number of requests that the store has begun but not yet counted."""
    gauges = re.findall(r"^SeaweedFS_s3_in_flight_requests\{.*\} (\S+)$", metrics, re.MULTILINE)
    return sum(int(float(value)) for value in gauges)


def parse_counters(metrics: str, bucket: str) -> Traffic:
    """Extract one bucket's counters from the store's Prometheus metrics."""
    gets = puts = 0
    sizes = {"sent": 0, "received": 0}
    for line in metrics.splitlines():
        name, _, value = line.rpartition(" ")
        if f'bucket="{bucket}"' not in name:
            continue
        if name.startswith("SeaweedFS_s3_request_total"):
            kind = re.search(r'type="([A-Z]+)"', name)
            if kind is not None and kind[1] in PUT_CLASS:
                puts += int(float(value))
            elif kind is not None and kind[1] != "DELETE":
                gets += int(float(value))
        direction = re.match(r"SeaweedFS_s3_bucket_traffic_(sent|received)_bytes_total", name)
        if direction is not None:
            sizes[direction[1]] += int(float(value))
    return Traffic(gets, puts, sizes["sent"], sizes["received"])


@contextlib.contextmanager
def running(directory: Path) -> Iterator[MeasuredStore]:
    """Start a store that keeps its data in ``directory``."""
    directory = directory.absolute()  # the server has another working directory
    metrics_port, https_port = free_ports(2)
    certificate, key = directory / "store.pem", directory / "store.key"
    write_certificate(certificate, key)
    program = directory / "weed.sh"
    options = f"-metricsPort={metrics_port} -s3.port.https={https_port}"
    options += f" -s3.cert.file='{certificate}' -s3.key.file='{key}'"
    program.write_text(f"#!/bin/sh\nexec '{find_weed()}' \"$@\" {options}\n")
    program.chmod(0o700)
    with EmbeddedStore.start(directory / "store", program=program) as server:
        yield MeasuredStore(server, metrics_port, https_port, certificate)


def write_certificate(certificate: Path, key: Path) -> None:
    """Generate a self-signed certificate for this machine."""
    subprocess.run(
        [
            *(_program("openssl"), "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "30"),
            *("-keyout", str(key), "-out", str(certificate), "-subj", "/CN=localhost"),
            *("-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost"),
        ],
        check=True,
        capture_output=True,
    )


class EndpointPool:
    """The store endpoints for functions: one shared endpoint, or a rate-limited one per function.

    ``coordinator`` is the endpoint of GradsSharding's coordinator, if it is not the store's own.
    """

    def __init__(self, endpoints: list[str], shared: bool, coordinator: str | None = None) -> None:
        self._shared = shared
        self.coordinator = coordinator
        self.endpoints = endpoints
        self._free: SimpleQueue[str] = SimpleQueue()
        for endpoint in endpoints:
            self._free.put(endpoint)

    @contextlib.contextmanager
    def acquire(self) -> Iterator[str]:
        """Reserve an endpoint for one invocation, waiting if all are in use."""
        if self._shared:
            yield self.endpoints[0]
            return
        endpoint = self._free.get()
        try:
            yield endpoint
        finally:
            self._free.put(endpoint)


@contextlib.contextmanager
def limited(store: MeasuredStore, native: Native, count: int) -> Iterator[EndpointPool]:
    """Start TLS endpoints for ``count`` functions and the coordinator, as slow as ``plan`` assumes."""

    def start(link_rate: float) -> str:
        proxy = native.throttled(
            "127.0.0.1",
            store.https_port,
            link_rate,
            connection_rate=CONNECTION_RATE,
            latency=REQUEST_SECONDS,
        )
        return stack.enter_context(proxy).replace("http:", "https:")

    with contextlib.ExitStack() as stack:
        endpoints = [start(FUNCTION_RATE) for _ in range(count)]
        yield EndpointPool(endpoints, shared=False, coordinator=start(inf))


def _program(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        raise SystemExit(f"This benchmark needs {name}. Install it and try again.")
    return found


def free_ports(count: int) -> list[int]:
    """Pick ports outside the embedded store's range and the kernel's ephemeral range."""
    ports = range(30_000, 32_768)
    return list(islice(filter(is_free, random.sample(ports, len(ports))), count))
