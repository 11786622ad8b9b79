"""Processes, open files and cmd.exe on Windows. ``make windows`` runs these tests under Wine."""

import json
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

import pytest

from gradsharding._site.model_files.filesystem import remove_path, replace_file
from gradsharding.cli.systems import join_command

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows or Wine")

PATIENCE_SECONDS = 120

JOIN = """
import os, sys
from gradsharding._site.joining.command.process import run_trainer
run_trainer([sys.executable, *sys.argv[1:]], {}, lambda: not os.path.exists("closed"), 0.05)
"""

# Each process echoes what the test sends it, and takes a digit as the status to exit with.
TRAINER = """
import socket, subprocess, sys
connection = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
if "worker" not in sys.argv:
    subprocess.Popen([sys.executable, *sys.argv, "worker"])
while message := connection.recv(1):
    if message.isdigit():
        sys.exit(int(message))
    connection.send(message)
"""

READER = """
import sys, time
with open(sys.argv[1], "rb"):
    print("holding", flush=True)
    sys.stdin.read()
    time.sleep(3)
"""


class Run:
    """A process that runs a trainer as ``join`` does, and connections to the trainer and its worker."""

    def __init__(self, stack, folder):
        (folder / "train.py").write_text(TRAINER)
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        server.settimeout(PATIENCE_SECONDS)
        command = [sys.executable, "-c", JOIN, "train.py", str(server.getsockname()[1])]
        self.join = stack.enter_context(subprocess.Popen(command, cwd=folder))
        stack.callback(self.join.kill)
        self.trainer = stack.enter_context(server.accept()[0])
        self.worker = stack.enter_context(server.accept()[0])


@pytest.fixture
def run(tmp_path):
    with ExitStack() as stack:
        yield Run(stack, tmp_path)


def assert_ends(connection):
    connection.settimeout(PATIENCE_SECONDS)
    with suppress(ConnectionError):
        assert connection.recv(1) == b""


def test_killed_join_ends_its_trainer_and_workers(run):
    run.join.kill()
    assert_ends(run.trainer)
    assert_ends(run.worker)


def test_closed_round_ends_the_trainer_and_its_workers(run, tmp_path):
    (tmp_path / "closed").touch()
    assert_ends(run.trainer)
    assert_ends(run.worker)
    assert run.join.wait() == 0


def test_crashed_trainer_leaves_no_workers(run):
    run.trainer.send(b"1")
    assert_ends(run.worker)
    assert run.join.wait() == 0


def test_successful_trainer_may_leave_a_server(run):
    run.trainer.send(b"0")
    assert run.join.wait() == 0
    run.worker.send(b"?")
    assert run.worker.recv(1) == b"?"


@contextmanager
def held_briefly(path):
    """Have another process keep a file open during the block's first three seconds."""
    command = [sys.executable, "-c", READER, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
        reader.stdout.readline()
        with pytest.raises(PermissionError):
            path.unlink()
        reader.stdin.close()
        yield


@pytest.mark.parametrize("removed", ["model", "model/weights"])
def test_deletion_waits_for_a_reader(tmp_path, removed):
    (tmp_path / "model").mkdir()
    (tmp_path / "model/weights").touch()
    with held_briefly(tmp_path / "model/weights"):
        remove_path(tmp_path / removed)
    assert not (tmp_path / removed).exists()


@pytest.mark.parametrize("held", ["old", "new"])
def test_replacement_waits_for_a_reader(tmp_path, held):
    (tmp_path / "old").write_text("old")
    (tmp_path / "new").write_text("new")
    with held_briefly(tmp_path / held):
        replace_file(tmp_path / "new", tmp_path / "old")
    assert (tmp_path / "old").read_text() == "new"


def test_cmd_passes_on_the_words_of_a_printed_command(tmp_path):
    (tmp_path / "show.py").write_text("import json, sys; print(json.dumps(sys.argv[1:]))")
    words = ["--exec", "python train.py", r"C:\Users\O'Neil\R&D\series.yaml"]
    script = tmp_path / "pasted.bat"
    script.write_text(f"@{join_command([sys.executable, 'show.py', *words])}\n")
    printed = subprocess.check_output(["cmd", "/c", script.name], cwd=tmp_path)
    assert json.loads(printed) == words
