"""The guide's commands for a custom method on a bucket, and the commands that meet its series."""

import json
import re
import shlex
import shutil
import subprocess
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load
from support.custom_rounds import EXAMPLES
from support.tutorials import ROOT

from gradsharding import sdk
from gradsharding.api.series import load_series

TRAINER = """
def train(weights, site):
    change, steps = {"north": (1, 1), "south": (4, 2), "west": (9, 3)}[NAME]
    weights["w"] += change
    return weights, 100, {"steps": steps}
"""


@pytest.fixture
def bucket(seaweedfs, monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweedfs.endpoint)
    for name in ("AWS_SESSION_TOKEN", "AWS_REGION", "AWS_PROFILE", "AWS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    np.savez("initial.npz", w=np.zeros(2, "f4"))
    shutil.copy(EXAMPLES / "fednova.py", tmp_path)
    return seaweedfs.create_bucket(f"custom-{uuid.uuid4().hex}")


def guide_commands(bucket):
    text = (ROOT / "docs/guides/custom-method.md").read_text()
    section = text.split("## Run it on a bucket\n")[1].split("\n## ")[0]
    lines = re.findall(r"gradsharding ([^`\n]+)", section.replace("//federation", f"//{bucket}"))
    return {words[0]: words for words in map(shlex.split, lines)}


def start(stack, *arguments, **options):
    process = stack.enter_context(
        subprocess.Popen([sys.executable, "-m", "gradsharding", *arguments], **options)
    )
    stack.callback(process.kill)
    return process


def test_guide_runs_a_series_that_other_commands_understand(bucket, command):
    def succeed(*arguments):
        status, out, err = command(*arguments)
        assert status == 0, err
        return out

    guide = guide_commands(bucket.name)
    assert shlex.join(guide["run"]) in succeed(*guide["init"], "--rounds", "2")
    succeed(*guide["invite"])
    assert "fednova in fednova.py (rate 0.5)" in succeed("report", "series.yaml")
    status, _, err = command("run", "series.yaml")
    assert (status, "--method" in err) == (2, True)

    with ExitStack() as stack:
        sites = []
        for name in ("north", "south", "west"):
            Path(f"{name}.py").write_text(f"NAME = {name!r}\n{TRAINER}")
            options = ["--urls", f"{name}.json", "--function", f"{name}.py:train"]
            sites.append(start(stack, "join", *options))
        succeed(*guide["run"])
        assert [site.wait() for site in sites] == [0, 0, 0]

    # Each round adds rate * mean(steps) * mean(change / steps) = 0.5 * 2 * 2.
    assert load(bucket.get("study/2/model.safetensors"))["w"] == pytest.approx([4, 4])
    assert "bit-identical" in succeed(*guide["verify"])
    assert sdk.verify_round("series.yaml", method=Path("fednova.py")).succeeded
    status, _, err = command("verify", "series.yaml")
    assert (status, "--method" in err) == (2, True)

    succeed("plan", "series.yaml")
    succeed("watch", "series.yaml")
    for options in (["--html", "series.html"], ["--round", "1", "--html", "round.html"]):
        assert "fednova in fednova.py (rate 0.5)" in succeed("report", "series.yaml", *options)
        assert "fednova in fednova.py" in Path(options[-1]).read_text()
    report = json.loads(succeed("report", "series.yaml", "--json"))
    assert report["parameters"]["custom"]["parameters"] == {"rate": 0.5}
    assert report["ancestry"]["rounds"][0]["members"]["north"]["share"] is None


@pytest.fixture
def init(bucket, command):
    target = f"s3://{bucket.name}/study/"
    return lambda *options: command("init", "initial.npz", target, "--clients", "3", *options)


def test_init_fills_in_what_the_function_needs(init):
    Path("my methods").mkdir()
    Path("my methods/two.py").write_text(
        "def first(deltas): ...\n"
        "def second(deltas, state, round, *, label, tiny):\n"
        "    return deltas[0]\n"
    )
    label = 'no: "#{x}" \U0001f600'
    options = ["--method", "my methods/two.py:second"]
    options += ["--parameter", f"label={label}", "--parameter", "tiny=1e-7"]

    status, out, err = init(*options)

    assert status == 0, err
    assert "warning: second in two.py" in err
    assert 'gradsharding run series.yaml --method "my methods/two.py:second"' in out
    spec = load_series(Path("series.yaml").read_text(encoding="utf-8"), "series").round(2, 1)
    function = spec.aggregation.custom
    assert (function.file, function.function, function.round) == ("two.py", "second", 2)
    assert function.parameters == {"label": label, "tiny": 1e-7}
    assert spec.aggregation.state.prefix == "study/1/state/"
    assert init(*options)[0] == 0


def test_run_warns_of_a_slip_before_any_site_trains(init):
    Path("decayed.py").write_text("def decayed(deltas, *, round=1): return deltas.sum(0) / round")
    assert init("--method", "decayed.py")[0] == 0

    with ExitStack() as stack:
        run = start(stack, "run", "series.yaml", "--method", "decayed.py", stderr=subprocess.PIPE)
        assert b"SuspiciousMethod: decayed in decayed.py has round" in run.stderr.readline()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--method", "Custom"], "FILE.py"),
        (["--method", "fednova"], "FILE.py"),
        (["--method", "absent.py"], "cannot read"),
        (["--method", "fednova.py:absent"], "'absent'"),
        (["--method", "fednova.py", "--parameter", "rte=1"], "'rte'"),
        (["--method", "fednova.py", "--parameter", "rate=[1]"], "rate"),
    ],
)
def test_init_rejects_a_method_before_it_writes(init, bucket, options, words):
    status, _, err = init(*options)
    assert status == 2
    assert words in err
    assert not Path("series.yaml").exists()
    assert not list(bucket.list(""))
