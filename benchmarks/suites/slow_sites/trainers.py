"""Serve the ``--exec`` and ``--evaluate`` commands of one series from threads of this process.

Importing NumPy costs more CPU than a round of training. The commands therefore only pass their
environment to this server, and write its response to the file that ``join`` expects.
"""

from __future__ import annotations

import contextlib
import json
import math
import shlex
import sys
import time
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import TYPE_CHECKING, NamedTuple

import safetensors.numpy
from suites.slow_sites import network, sites

if TYPE_CHECKING:
    from gradsharding.demo.training import Examples, Weights

_COMMAND = """
import os, socket, sys
port, site, output = sys.argv[1:]
names = "ROUND", "MODEL", "DEADLINE"
fields = [site, output, *(os.environ.get("GRADSHARDING_" + name, "") for name in names)]
with socket.create_connection(("127.0.0.1", int(port))) as server:
    server.sendall("\\t".join(fields).encode() + b"\\n")
    response = server.makefile("rb").read()
if not response:
    sys.exit("The benchmark's trainer failed.")
with open(os.environ["GRADSHARDING_" + output], "wb") as file:
    file.write(response)
"""


class Point(NamedTuple):
    """When a global model first reached a trainer, as a Unix time, and its held-out accuracy."""

    time: float
    accuracy: float


class Trainers(ThreadingTCPServer):
    """Trains and evaluates for every site of a series.

    Attributes:
        points: The model that each round started from.
        slow_steps: The number of steps in each training run of a slow site.
    """

    daemon_threads = True
    request_queue_size = 64

    def __init__(
        self, training: Examples, test: Examples, setting: sites.Setting, stops_early: bool
    ) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.points: dict[int, Point] = {}
        self.slow_steps: list[int] = []
        self._test, self._setting, self._stops_early = test, setting, stops_early
        self._site_training, self._site_test = sites.split(training), sites.split(test)

    def command(self, site: str, output: str) -> str:
        """Return a command that writes the file in ``GRADSHARDING_<output>``: UPDATE or METRICS."""
        port = str(self.server_address[1])
        return shlex.join([sys.executable, "-IS", "-c", _COMMAND, port, site, output])

    def evaluate(self, site: str, model: Weights) -> bytes:
        """Return the metrics of a model on a site's share of the held-out digits."""
        own = self._site_test[site]
        metrics = {"accuracy": network.accuracy(model, own), "num_examples": len(own)}
        return json.dumps(metrics).encode()

    def train(self, site: str, model: Weights, number: int, deadline: str) -> bytes:
        """Return a site's update. ``deadline`` is the value of ``GRADSHARDING_DEADLINE``."""
        if number not in self.points:
            self.points.setdefault(number, Point(time.time(), network.accuracy(model, self._test)))
        own, is_slow = self._site_training[site], site in sites.SLOW
        limit = float(deadline) if self._stops_early and is_slow else math.inf
        weights, steps = sites.train(model, own, site, number, self._setting, limit)
        if is_slow:
            self.slow_steps.append(steps)
        return safetensors.numpy.save(weights, {"num_examples": str(len(own))})


class _Handler(StreamRequestHandler):
    server: Trainers

    def handle(self) -> None:
        request = self.rfile.readline().decode().removesuffix("\n")
        if not request:  # ``join`` stops a command whose round has closed, at any point.
            return
        site, output, number, file, deadline = request.split("\t")
        model = safetensors.numpy.load_file(file)
        with contextlib.suppress(ConnectionError):
            if output == "METRICS":
                self.wfile.write(self.server.evaluate(site, model))
            else:
                self.wfile.write(self.server.train(site, model, int(number), deadline))
