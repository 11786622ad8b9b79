"""Snapshots of each command's help, and of its output and exit status in typical cases."""

import json
import os
import re
import signal

import pytest
import typer
from golden.federations import SMALL, PinnedStore, clients, put_clients
from golden.showing import shown
from support.inline_platform import InlinePlatform
from support.round_kit import OUTPUT, PREFIX, manifest
from support.wiring import wiring_of

from gradsharding._coordinator.platforms.base import FunctionFailed
from gradsharding.cli import main
from gradsharding.cli.app import app
from gradsharding.cli.wiring import Wiring
from gradsharding.errors import StoreRefused, StoreUnreachable


def paths():
    """List the path of every command and group."""

    def below(command, words):
        yield words
        for name, child in sorted(getattr(command, "commands", {}).items()):
            yield from below(child, (*words, name))

    return list(below(typer.main.get_command(app), ()))


@pytest.fixture(autouse=True)
def terminal(monkeypatch, tmp_path):
    """Use a fixed-width terminal without color, and no credentials."""
    for name in [
        name for name in os.environ if name.startswith(("AWS_", "MINIO_", "GRADSHARDING_"))
    ]:
        monkeypatch.delenv(name)
    for name in ("FORCE_COLOR", "CLICOLOR_FORCE", "PY_COLORS", "GITHUB_ACTIONS"):
        monkeypatch.delenv(name, raising=False)
    for name, value in {
        "COLUMNS": "100",
        "TERM": "dumb",
        "NO_COLOR": "1",
        "HOME": str(tmp_path),
    }.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize("words", paths(), ids=lambda words: "-".join(words) or "all")
def test_help(words, golden, capsys):
    assert main([*words, "--help"]) == 0
    text = re.sub(r" +$", "", capsys.readouterr().out, flags=re.MULTILINE)
    golden(f"help/{'-'.join(('gradsharding', *words))}.txt", text)


def test_no_stale_help_snapshots(stored_names):
    assert stored_names("help") == sorted(
        f"{'-'.join(('gradsharding', *words))}.txt" for words in paths()
    )


class Desk:
    """A round manifest and its updates in a memory store."""

    def __init__(self, store, folder):
        self.store, self.folder = store, folder
        self.bucket = store.bucket()
        self.file = folder / "round.yaml"
        self.script = None
        self.write()
        put_clients(self.bucket, clients(SMALL))

    def write(self, **changes):
        self.file.write_text(json.dumps(manifest(**changes)))

    def done(self):
        assert self.command("run", str(self.file), "--no-wait", "--json") == 0

    def command(self, *arguments):
        return main(arguments, Wiring(**wiring_of(self.bucket, self.platform)))

    def fail_with(self, error):
        def before(_op, _key):
            raise error

        self.store.before = before

    def platform(self):
        return InlinePlatform(
            self.store.origin, lambda task, number: self.script and self.script(task, number)
        )


@pytest.fixture
def sigint():
    """Restore the default SIGINT handler, which shells disable for background jobs."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def desk(tmp_path, sigint):
    with PinnedStore() as store:
        yield Desk(store, tmp_path)


def flip(desk):
    body = bytearray(desk.bucket.get(OUTPUT))
    body[-100] ^= 0x40
    desk.bucket.put(OUTPUT, bytes(body))


def failing(desk):
    desk.write(function_backoffLimit=1)

    def script(_task, _number):
        raise FunctionFailed("exit status 1")

    desk.script = script


def interrupted(desk):
    desk.script = lambda _task, _number: os.kill(os.getpid(), signal.SIGINT)


def nothing(_desk):
    """Change nothing."""


RUN = ("run", "ROUND", "--no-wait", "--json")
PLAN = ("plan", "ROUND", "--json")
VERIFY = ("verify", "ROUND", "--json")
CASES = {
    "run-done": (RUN, nothing),
    "run-again": (RUN, Desk.done),
    "run-again-changed": (
        RUN,
        lambda desk: (desk.done(), desk.bucket.put(f"{PREFIX}3.npy", b"new")),
    ),
    "run-no-quorum": (RUN, lambda desk: desk.write(updates_minCount=9)),
    "run-functions-fail": (RUN, failing),
    "run-interrupted": (RUN, interrupted),
    "run-store-unreachable": (
        RUN,
        lambda desk: desk.fail_with(StoreUnreachable("The store is unreachable.")),
    ),
    "run-store-denies": (
        RUN,
        lambda desk: desk.fail_with(StoreRefused("Access denied.", "AccessDenied")),
    ),
    "run-bug": (RUN, lambda desk: desk.fail_with(ZeroDivisionError("x"))),
    "run-bad-file": (RUN, lambda desk: desk.file.write_text("spec: [")),
    "run-bad-field": (RUN, lambda desk: desk.write(updates_minCount=0)),
    "run-missing-file": (RUN, lambda desk: desk.file.unlink()),
    "run-suspended": (RUN, lambda desk: desk.write(suspend=True)),
    "run-lambda-without-a-function": ((*RUN, "--platform", "lambda"), nothing),
    "run-bad-output-key": ((*RUN, "--output-key", "no-suffix"), nothing),
    "plan-done": (PLAN, nothing),
    "plan-bad-field": (PLAN, lambda desk: desk.write(updates_minCount=0)),
    "verify-equal": (VERIFY, Desk.done),
    "verify-different": (VERIFY, lambda desk: (desk.done(), flip(desk))),
    "verify-nothing": (VERIFY, nothing),
    "usage-no-command": ((), nothing),
    "usage-no-such-command": (("mean",), nothing),
    "usage-no-such-option": (("run", "ROUND", "--quick"), nothing),
    "usage-no-file": (("run",), nothing),
    "usage-no-function": (("lambda", "deploy"), nothing),
}


@pytest.mark.parametrize("name", CASES)
def test_command_output(name, desk, golden, capsys):
    arguments, prepare = CASES[name]
    prepare(desk)
    capsys.readouterr()
    status = desk.command(*(str(desk.file) if word == "ROUND" else word for word in arguments))
    out, err = (text.replace(str(desk.folder), "FOLDER") for text in capsys.readouterr())
    text = f"$ gradsharding {' '.join(arguments)}\nexit status {status}\n"
    if "--json" in arguments:
        text += "\n" + shown(json.loads(out), desk.store)
    else:
        assert name == "usage-no-command" or not out
    golden(f"output/{name}.txt", text + "\n" + err)


def test_missing_credentials(tmp_path, golden, capsys):
    file = tmp_path / "round.yaml"
    file.write_text(json.dumps(manifest()))
    status = main(["run", str(file), "--no-wait", "--json"])
    out, err = capsys.readouterr()
    text = (
        f"$ gradsharding {' '.join(RUN)}\nexit status {status}\n\n{shown(json.loads(out))}\n{err}"
    )
    golden("output/run-without-credentials.txt", text)


def test_no_stale_output_snapshots(stored_names):
    assert stored_names("output") == sorted(
        f"{name}.txt" for name in [*CASES, "run-without-credentials"]
    )
