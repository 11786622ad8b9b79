"""Run MinIO, whose objects can be hard links: twenty updates then need the disk space of two."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from harness.backend import BUCKET
from harness.measured_store import MeasuredStore, Traffic, free_ports, write_certificate

if TYPE_CHECKING:
    from argparse import ArgumentParser
    from collections.abc import Iterator
    from pathlib import Path

START_SECONDS = 60


class Server(NamedTuple):
    """The address and credentials of the store."""

    endpoint: str
    access_key: str
    secret_key: str
    region: str = "us-east-1"


@dataclass(frozen=True)
class LinkingStore(MeasuredStore):
    """MinIO with one bucket, which is the directory ``objects``. It serves only HTTPS."""

    objects: Path

    def link(self, key: str, copy: str) -> None:
        """Make an object appear under a second key."""
        shutil.copytree(self.objects / key, self.objects / copy, copy_function=os.link)

    def remove(self, prefix: str) -> None:
        """Remove a folder of objects. After a DELETE, MinIO would keep their data for minutes."""
        shutil.rmtree(self.objects / prefix, ignore_errors=True)

    def _counters(self, bucket: str) -> Traffic:  # noqa: ARG002 - there is only one
        return self.traffic_so_far()

    def traffic_so_far(self) -> Traffic:
        """Return the counters at once. ``traffic`` would wait until all clients pause."""
        url = f"{self.server.endpoint}/minio/metrics/v3/api/requests"
        with urllib.request.urlopen(url, timeout=10) as response:
            return parse_requests(response.read().decode())


def parse_requests(metrics: str) -> Traffic:
    """Count MinIO's requests by S3's price classes. Bytes are not counted."""
    gets = 0
    puts = 0
    for name, count in re.findall(r'minio_api_requests_total\{name="(\w+)".*\} (\S+)', metrics):
        if name.startswith(("Get", "Head")):
            gets += int(float(count))
        elif not name.startswith(("Delete", "Abort")):
            puts += int(float(count))
    return Traffic(gets, puts, 0, 0)


def add_minio_option(parser: ArgumentParser) -> None:
    """Add ``--minio``, whose value is passed to ``find_minio``."""
    parser.add_argument(
        "--minio", default="minio", metavar="PATH", help="the MinIO server (default: on PATH)"
    )


def find_minio(name: str) -> str:
    """Return the path of the MinIO server. Exits if it cannot be run."""
    program = shutil.which(name)
    if program is None:
        raise SystemExit(f"Cannot run {name}. Pass the MinIO server with --minio PATH.")
    return program


@contextlib.contextmanager
def running(program: str, directory: Path) -> Iterator[LinkingStore]:
    """Start MinIO in ``directory``, and make this process trust its certificate."""
    certificate = directory / "public.crt"
    write_certificate(certificate, directory / "private.key")
    os.environ["SSL_CERT_FILE"] = str(certificate)
    # An opener loads its certificates once, and an earlier store had another.
    urllib.request.install_opener(urllib.request.build_opener())
    objects = directory / "data" / BUCKET
    objects.mkdir(parents=True)
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    server = Server(f"https://{address}", "benchmark", secrets.token_hex(16))
    environment = {
        "HOME": str(directory),
        "MINIO_ROOT_USER": server.access_key,
        "MINIO_ROOT_PASSWORD": server.secret_key,
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_PROMETHEUS_AUTH_TYPE": "public",
        # Keep the inputs in the page cache, so that the disk is not what is measured.
        "MINIO_API_ODIRECT": "off",
        # Each reducer keeps a request open for every update.
        "MINIO_API_REQUESTS_MAX": "10000",
    }
    command = [program, "server", str(objects.parent), "--quiet"]
    command += ["--address", address, "--certs-dir", str(directory)]
    with subprocess.Popen(command, env=environment) as process:
        try:
            _wait_until_ready(server, process)
            yield LinkingStore(server, port, port, certificate, objects)
        finally:
            process.kill()


def _wait_until_ready(server: Server, process: subprocess.Popen[bytes]) -> None:
    url = f"{server.endpoint}/minio/health/cluster"
    deadline = time.monotonic() + START_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        try:
            urllib.request.urlopen(url, timeout=10).close()
        except urllib.error.HTTPError as unready:
            unready.close()
        except OSError:
            pass
        else:
            return
        time.sleep(0.1)
    raise SystemExit("MinIO did not start. Check its output above, and the path in --minio.")
