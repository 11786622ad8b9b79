"""What stays on the screen of a real terminal while a live display is redrawn."""

import json
import os
import shlex
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file
from support.address_check import guarded_path
from support.html_page import Page
from support.screen import Screen
from support.series_kit import series

IGNORED = "the edit is ignored"

BARS = """
from gradsharding.cli.ui.display import byte_bar, display
from gradsharding.cli.ui.terminal import print_error
from gradsharding.cli.ui.transfer import transfer_bar

for name, bar in (("round", display()), ("bytes", byte_bar("a")), ("file", transfer_bar("b"))):
    with bar:
        print_error("warning", name)
"""

WATCH = """
from support.memory_store import MemoryStore
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring

with MemoryStore() as store:
    bucket = store.bucket("federation")
    main(["watch", "series.yaml"], Wiring(open_buckets=lambda *_: (bucket, bucket)))
"""

TRAINER = """
import os, pathlib, shutil, time

while not pathlib.Path("go").exists():
    time.sleep(0.05)
shutil.copyfile("trained.safetensors", os.environ["GRADSHARDING_UPDATE"])
pathlib.Path(os.environ["GRADSHARDING_METRICS"]).write_text('{"loss": 1}')
"""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def watching(sites, **options):
    document = series(members=[{"name": f"site-{index}"} for index in range(sites)])
    del document["spec"]["template"]["updates"]["maxCount"]
    Path("series.yaml").write_text(json.dumps(document))
    environment = os.environ | {"PYTHONPATH": guarded_path(Path(__file__).parents[2])}
    return closing(Screen("-c", WATCH, environment=environment, **options))


def test_bars_leave_only_their_warnings():
    with closing(Screen("-c", BARS)) as screen:
        assert screen.wait() == 0, screen.text
    assert screen.text.split() == ["warning:", "round", "warning:", "bytes", "warning:", "file"]


def test_watch_keeps_a_warning_above_a_view_that_is_taller_than_the_screen():
    with watching(sites=40) as screen:
        screen.wait_for("round 1 of 3")
        Path("series.yaml").write_text("misspelled: 1")
        screen.wait_for_redraws("round 1 of 3", after=IGNORED)
        assert screen.text.startswith(f"warning: {IGNORED}")
        assert screen.count("misspelled") == screen.count("round 1 of 3") == 1
    assert screen.count("site-39") == 1  # the last view is whole


def test_watch_warns_on_a_redirected_stderr():
    log = Path("log")
    with log.open("w") as stderr, watching(sites=3, stderr=stderr) as screen:
        screen.wait_for("round 1 of 3")
        Path("series.yaml").write_text("misspelled: 1")
        screen.read_until(lambda: IGNORED in log.read_text())
    assert screen.count(IGNORED) == 0


@pytest.mark.server
def test_simulate_shows_a_rejected_edit_a_pause_and_an_early_finish(command):
    save_file({"w": np.zeros(4, "f4")}, "initial.safetensors")
    save_file({"w": np.ones(4, "f4")}, "trained.safetensors", {"num_examples": "1"})
    Path("train.py").write_text(TRAINER)
    simulate = ["simulate", "initial.safetensors", "--sites", "1", "--rounds", "5"]
    simulate += ["--best", "loss", "--patience", "1"]
    simulate += ["--exec", shlex.join([sys.executable, "train.py"])]
    file = Path("trial/series.yaml")
    with closing(Screen("-m", "gradsharding", *simulate, height=70)) as screen:
        screen.wait_for("collecting")
        original = file.read_text()
        file.write_text(f"{original}  misspelled: 1\n")
        screen.wait_for_redraws("round 1 of 5", after=IGNORED)
        assert screen.count(IGNORED) == screen.count("round 1 of 5") == 1

        file.write_text(f"{original}  suspend: true\n")
        screen.read_until(lambda: "suspend is now true" in Path("trial/run.log").read_text())
        Path("go").touch()
        screen.wait_for("round 2 of 5 paused")
        screen.wait_for("spec.suspend")

        file.write_text(original)
        assert screen.wait() == 0, screen.text
    assert screen.count(IGNORED) == screen.count("spec.misspelled") == 1
    assert screen.count("finished early after round 2")

    status, out, err = command("report", "trial", "--round", "1", "--json", "--html", "round.html")
    assert status == 0, err
    assert json.loads(out)["trial"] == "trial"
    assert Page(Path("round.html").read_text()).text.count("trial") == 2
