"""Compile and run the two C programs: the raw read client and the throttling proxy."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from harness import measured

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


class RangeJob(NamedTuple):
    """Bytes ``[start, start + length)`` of the object with this ETag. ``path`` includes the query string."""

    host: str
    port: int
    path: str
    etag: str
    start: int
    length: int


class Native:
    """Compile the programs into a temporary directory. Use as a context manager."""

    def __enter__(self) -> Native:
        self._folder = tempfile.TemporaryDirectory(prefix="gradsharding-bench-")
        self._throttle = self._compile("throttle")
        self._client: Path | None = None
        return self

    def __exit__(self, *_: object) -> None:
        self._folder.cleanup()

    def _compile(self, name: str, *libraries: str) -> Path:
        compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
        if compiler is None:
            raise SystemExit(
                "The benchmarks compile two small C programs: install a C compiler (cc, gcc or clang)."
            )
        source = Path(__file__).with_name(f"{name}.c")
        program = Path(self._folder.name, name)
        command = [
            compiler,
            "-std=gnu23",
            "-O2",
            "-Wall",
            "-pthread",
            "-o",
            str(program),
            str(source),
        ]
        if subprocess.run([*command, *libraries], check=False).returncode:
            raise SystemExit(
                f"Cannot compile {source.name}. It needs the headers that it includes."
            )
        return program

    def read(self, jobs: Sequence[RangeJob], threads: int) -> float:
        """Read all ranges over ``threads`` TLS connections, and return the client's CPU seconds."""
        # Only the client needs OpenSSL's headers, so suites that use just the proxy do not compile it.
        self._client = self._client or self._compile("raw_client", "-lssl", "-lcrypto")
        lines = [
            f"{j.host} {j.port} {j.start} {j.start + j.length - 1} {j.etag} {j.path}\n"
            for j in jobs
        ]
        return measured.run([str(self._client), str(threads)], "".join(lines).encode()).cpu_seconds

    @contextmanager
    def throttled(
        self,
        host: str,
        port: int,
        link_rate: float,
        *,
        connection_rate: float = inf,
        latency: float = 0.0,
    ) -> Iterator[str]:
        """Yield the URL of a proxy to ``host:port``.

        The rates are bytes per second in each direction, for all connections together and for each
        one. The ``latency`` delays each response over TLS.
        """
        command = [
            str(self._throttle),
            host,
            *map(str, (port, link_rate, connection_rate, latency)),
        ]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as proxy:
            try:
                assert proxy.stdout is not None
                listening = proxy.stdout.readline().strip()
                if not listening:
                    raise RuntimeError("the throttling proxy did not start")
                yield f"http://127.0.0.1:{int(listening)}"
            finally:
                proxy.kill()
