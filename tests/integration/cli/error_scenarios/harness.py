"""Run CLI commands against a real S3 store through a front that injects faults."""

import json
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from support.inline_platform import InlinePlatform
from support.round_kit import manifest
from support.scripted_server import passed_on, refusal
from support.update_files import update

from gradsharding._coordinator.platforms.base import FunctionFailed
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._tools.session import connections
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring

PREFIX = "r/updates/"
OUTPUT = "r/model.safetensors"


@dataclass(frozen=True)
class Scenario:
    """An error that users can meet.

    Attributes:
        run: Provokes the error and returns the exit status.
        status: The expected exit status.
        reason: The expected ``reason`` of ``--json``; None for ``join``, which has no such option.
        value: The offending value, which the normalized message must contain.
    """

    name: str
    run: Callable[[Harness], int]
    status: int
    reason: str | None
    value: str


def valid_update(shape=(9,)):
    return update(metadata={"num_examples": "7"}, w=("F32", 4, list(shape)))


class Harness:
    """Files, a bucket and commands for one scenario.

    Attributes:
        rules: Functions that may return a reply to a request instead of forwarding it to the store.
        script: Called at the start of every reducer invocation.
        endpoint: The URL of the front.
    """

    def __init__(self, store, bucket, folder, monkeypatch):
        self.store, self.bucket, self.folder, self.monkeypatch = store, bucket, folder, monkeypatch
        self.rules = []
        self.script = lambda _task, _number: None
        self.endpoint = ""

    def respond(self, request):
        for rule in self.rules:
            if (reply := rule(request)) is not None:
                return reply
        return passed_on(request, self.store.endpoint)

    def reject(self, code, method="", part="", status=403, **headers):
        """Return an S3 error for requests with this method and ``part`` in their path or query."""

        def rule(request):
            matches = request.method.startswith(method) and part in request.path
            return refusal(code, status, **headers) if matches else None

        self.rules.append(rule)

    def fail_reducers(self):
        def script(_task, _number):
            raise FunctionFailed("exit status 1")

        self.script = script

    def document(self, **changes):
        """Build a round's manifest. ``updates_minCount=3`` sets spec.updates.minCount."""
        document = manifest()
        spec = document["spec"]
        spec["store"] = {"endpoint": self.endpoint}
        spec["updates"] |= {"bucket": self.bucket.name, "prefix": PREFIX}
        spec["output"] = {"bucket": self.bucket.name, "key": OUTPUT}
        spec["function"] = {"memoryMiB": 128}
        for path, value in changes.items():
            section, _, name = path.partition("_")
            if name:
                spec[section][name] = value
            else:
                spec[section] = value
        return document

    def round_file(self, **changes):
        return self.write(json.dumps(self.document(**changes)))

    def write(self, text, name="round.yaml"):
        file = self.folder / name
        file.write_text(text)
        return str(file)

    def put(self, name, body):
        self.bucket.put(PREFIX + name, body)

    def put_updates(self, count=3):
        for number in range(count):
            self.put(f"{number}.safetensors", valid_update())

    def url(self, key):
        return f"s3://{self.bucket.name}/{key}"

    def command(self, *arguments):
        """Run a command in this process, with ``--json`` if it has that option."""
        wiring = Wiring(
            open_buckets=partial(
                connections.open_buckets, retry_policy=RetryPolicy(tries=2, pause=0.01)
            ),
            open_platform=lambda *_: InlinePlatform(self.endpoint, self.script),
            timing=Timing(ask_again=0.001),
        )
        options = [] if arguments[0] == "join" else ["--json"]
        return main([*map(str, arguments), *options], wiring)

    def run_round(self, **changes):
        return self.command("run", self.round_file(**changes), "--no-wait")

    def interrupt(self):
        os.kill(os.getpid(), signal.SIGINT)


def round_with(**changes):
    """Return a scenario function that runs a round with these changes to its manifest."""
    return lambda cli: cli.run_round(**changes)


def rejected(code, method="", part="", status=403, **headers):
    """Return a scenario function that runs a round whose matching requests get an S3 error."""

    def run(cli):
        cli.put_updates(2)
        cli.reject(code, method, part, status, **headers)
        return cli.run_round()

    return run
