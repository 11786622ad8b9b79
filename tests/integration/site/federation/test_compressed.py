"""Clients and trainers of a compressed series that run as processes."""

import json
import subprocess
import sys
from itertools import count

import numpy as np
import pytest
import safetensors.numpy
from support.other_systems import command
from support.stepped_series import (
    POINTER,
    initial_tensors,
    model_key,
    noise,
    update_key,
)

from gradsharding._shared.documents.sit_out import is_notice
from gradsharding.api.pointer import SeriesState
from gradsharding.cli import main


@pytest.fixture
def series(compressed):
    return compressed()


def test_windows_client_follows_the_series(series, tmp_path):
    (tmp_path / "a.json").write_text(json.dumps(series.urls().to_document()))
    program = (
        "import sys\n"
        "from gradsharding.client import Federation, load\n"
        "federation = Federation(urls='a.json', state_dir='state')\n"
        "while True:\n"
        "    now, done = federation.wait(), federation.download('model.safetensors')\n"
        "    if now.has_ended: break\n"
        "    model = load(done.path)\n"
        "    federation.upload({**model, 'w': model['w'] * 1.01}, num_examples=1)\n"
        "    print(done.bytes_received < done.bytes / 7, flush=True); sys.stdin.readline()\n"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen(command("win32", "-c", program), cwd=tmp_path, **pipes) as process:
        try:
            for number, step in enumerate((series.close, series.close, series.finish)):
                assert process.stdout.readline() == f"{number > 0}\n"
                step()
                process.stdin.write("\n")
            assert process.wait(50) == 0
        finally:
            process.kill()
    assert series.model.read_bytes() == series.bucket.get(model_key(3))
    assert list(series.state.iterdir()) == []


def test_state_is_removed_when_the_process_exits(series, tmp_path):
    series.download(series.client())
    assert series.state_files()
    series.finish()
    (tmp_path / "a.json").write_text(json.dumps(series.urls().to_document()))
    program = (
        "from gradsharding.client import Federation\n"
        "federation = Federation(urls='a.json', state_dir='state'); federation.wait()"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=50)
    assert list(series.state.iterdir()) == []


@pytest.mark.skipif(sys.platform == "win32", reason="the trainer is a shell command")
def test_join_skips_a_round_in_which_training_diverged(series, tmp_path, capsys):
    urls, trained, runs = tmp_path / "a.json", tmp_path / "trained", tmp_path / "runs"
    urls.write_text(json.dumps(series.urls().to_document()))
    safetensors.numpy.save_file(initial_tensors() | {"w": noise(1) * np.nan}, trained)
    polls = count()

    def finish_after_some_polls(operation, key):
        if (operation, key) == ("http GET", POINTER) and runs.exists() and next(polls) == 10:
            series.publish(SeriesState.FINISHED)

    series.bucket.store.before = finish_after_some_polls
    trainer = f"sh -c 'cp {trained} $GRADSHARDING_UPDATE; echo >> {runs}'"
    options = ["--dir", str(tmp_path / "a"), "--num-examples", "1", "--poll", "0.05"]
    assert main(["join", "--urls", str(urls), "--exec", trainer, *options]) == 0
    assert "skipping round 1" in capsys.readouterr().err
    assert runs.read_text() == "\n"
    assert is_notice(series.bucket.get(update_key(1)))
