"""``gradsharding simulate``, with its real store, runner and sites."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import pytest
from compatibility import frozen
from compatibility.trial import restore_files
from safetensors.numpy import save_file
from support.soak_cases import soak_except
from support.trials import PATIENCE, Desk

from gradsharding._tools.trials.folder import TrialFolder, TrialRecord
from gradsharding._tools.trials.results import remove_results
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.cli import main
from gradsharding.client import load

TRAINER = """
import json, os, subprocess, sys, time
from pathlib import Path
from gradsharding.client import load
from gradsharding.numpy import save_update

site = os.environ["GRADSHARDING_SITE"]
step = f"{site}-{os.environ['GRADSHARDING_ROUND']}"
with open("steps", "a") as steps:
    print("begin", step, file=steps)
Path(f"{site}.environment").write_text(json.dumps(dict(os.environ)))
if Path(f"fail-{step}").exists():
    sys.exit("the data is \\x1b[31mmissing")
if Path(f"hang-{step}").exists():
    # Like a worker of torchrun whose launcher has died, it has no parent and its own session.
    subprocess.run(["setsid", "--fork", "sleep", "600"], check=True)
    Path("hanging").touch()
    time.sleep(600)
rate = json.loads(Path(os.environ["GRADSHARDING_SETTINGS"]).read_text()).get("rate", 0.5)
target = 8 * int(os.environ["GRADSHARDING_SITE_INDEX"])
w = load(os.environ["GRADSHARDING_MODEL"])["w"]
save_update({"w": w + rate * (target - w)}, os.environ["GRADSHARDING_UPDATE"], num_examples=1)
with open("steps", "a") as steps:
    print("end", step, file=steps)
"""
"""Moves the model halfway to 0, 8 or 16. The mean of two sites is 4, and that of three is 8."""

EVALUATOR = """
import json, os
from gradsharding.client import load

w = load(os.environ["GRADSHARDING_MODEL"])["w"]
with open(os.environ["GRADSHARDING_METRICS"], "w") as file:
    json.dump({"loss": abs(float(w[0]) - 4)}, file)
"""

SCRIPT = """
import os
from pathlib import Path
from gradsharding.client import Federation, load

variable = lambda name: os.environ.get(f"GRADSHARDING_{name}") or None
model = f"{variable('SITE')}.safetensors"
with Federation(
    urls=variable("INVITATION"),
    state_dir=variable("STATE_DIR"),
    identity=variable("IDENTITY"),
    roster=variable("ROSTER"),
) as federation:
    while not federation.wait().has_ended:
        federation.download(model)
        w = load(model)["w"]
        federation.upload({"w": (w + 8 * int(variable("SITE_INDEX"))) / 2}, num_examples=1)
"""

FUNCTIONS = """
def train(weights, site):
    return {"w": (weights["w"] + 8 * site.index) / 2}, 1, {}

def score(weights):
    return {"loss": abs(float(weights["w"][0]) - 4)}
"""

DIVERGING_SCRIPT = """
import os
from gradsharding.client import Federation, load

with Federation(urls=os.environ["GRADSHARDING_INVITATION"]) as federation:
    while not (pointer := federation.wait()).has_ended:
        w = load(federation.download("current.safetensors").path)["w"]
        trained = {"w": w + pointer.trainer_settings["step"]}
        federation.upload(trained, num_examples=1, metrics={"loss": float(w[0])})
"""
"""With a positive step, the initial model stays the best."""

MODEL = "initial.safetensors"
EXEC = ("--exec", "python train.py")
TWO = (MODEL, "--sites", "2", *EXEC, "--resume")


@pytest.fixture
def desk(tmp_path, monkeypatch):
    save_file({"w": np.zeros(4, "f4")}, tmp_path / MODEL)
    for name, text in (("train.py", TRAINER), ("score.py", EVALUATOR), ("script.py", SCRIPT)):
        (tmp_path / name).write_text(text)
    (tmp_path / "diverge.py").write_text(DIVERGING_SCRIPT)
    (tmp_path / "functions.py").write_text(FUNCTIONS)
    with closing(Desk(tmp_path)) as desk:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("PATH", desk.environment["PATH"])
        yield desk


def final(path="trial/model.safetensors"):
    (value,) = set(load(path)["w"].tolist())
    return value


def edit(line):
    with Path("trial/series.yaml").open("a") as file:
        file.write(f"  {line}\n")


def steps():
    return Path("steps").read_text().splitlines()


def commands():
    return Path("trial/real-bucket.txt").read_text()


def saved_report():
    return json.loads(Path("trial/report.json").read_text())


def listening_addresses(processes):
    """Return the addresses, as /proc spells them, on which these processes accept connections."""
    sockets = set()
    for process in processes:
        with suppress(OSError):
            for descriptor in (process / "fd").iterdir():
                with suppress(OSError):
                    sockets.add(str(descriptor.readlink()))
    tables = [path for path in map(Path, ("/proc/net/tcp", "/proc/net/tcp6")) if path.exists()]
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    listeners = [row for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets]
    return {row[1].partition(":")[0] for row in listeners}


@pytest.mark.soak  # CI runs the README's trial, and the next test resumes one.
@pytest.mark.server
def test_failed_trial_resumes_with_edits_and_more_rounds(desk):
    # Each of these would break the trial if it were used.
    user_settings = {
        "AWS_ACCESS_KEY_ID": "of-the-user",
        "AWS_SECRET_ACCESS_KEY": "of-the-user",
        "AWS_SESSION_TOKEN": "of-the-user",
        "AWS_ENDPOINT_URL_S3": "not a URL",
    }
    desk.environment |= user_settings
    Path("fail-site-1-1").touch()

    output = desk.simulate(*TWO, "--rounds", "1", status=3)

    assert "trial/logs/site-1.log" in output
    assert r"the data is \x1b[31mmissing" in output
    assert desk.processes() == []

    Path("fail-site-1-1").unlink()
    Path("steps").unlink()
    edit("trainerSettings: {rate: 0.25, rounds: 1}  # mine")

    output = desk.simulate(*TWO, "--rounds", "2", "--max-trainers", "1")

    assert final() == 2.5  # round 1 had opened before the edit
    assert "{rate: 0.25, rounds: 1}  # mine" in Path("trial/series.yaml").read_text()
    assert [line.split()[0] for line in steps()] == ["begin", "end"] * (len(steps()) // 2)
    assert "site-1" in Path("trial/report.html").read_text()
    assert "round 2: succeeded with 2 of 2 members" in output
    assert "s3://BUCKET/PREFIX/ --members site-0,site-1 --rounds 2 " in commands()
    seen = json.loads(Path("site-1.environment").read_text())
    assert (seen["GRADSHARDING_SITE_INDEX"], seen["GRADSHARDING_SITE_COUNT"]) == ("1", "2")
    assert user_settings.items() <= seen.items()
    assert desk.processes() == []


@pytest.mark.server
@pytest.mark.parametrize("name", soak_except(["SIGKILL", "SIGINT", "SIGTERM"], "SIGKILL"))
@pytest.mark.parametrize("flags", [("--resume",), pytest.param((), marks=pytest.mark.soak)])
def test_stopped_secure_trial_leaves_no_process_and_loses_no_round(desk, capsys, name, flags):
    arguments = (MODEL, "--sites", "3", *EXEC, "--rounds", "1", "--secure", *flags)
    Path("hang-site-2-1").touch()
    process = desk.start(*arguments)
    desk.wait_until(Path("hanging").exists)

    assert listening_addresses(desk.processes()) == set()
    assert main(["simulate", *arguments]) == 2
    assert "another gradsharding simulate" in capsys.readouterr().err
    assert main(["report", "trial"]) == 2
    assert "trial is in use" in capsys.readouterr().err

    os.killpg(process.pid, signal.Signals[name])
    assert process.wait(PATIENCE) == (-signal.SIGKILL if name == "SIGKILL" else 130)
    desk.wait_until(lambda: not desk.processes())

    Path("hang-site-2-1").unlink()
    desk.simulate(*arguments)
    assert final() == pytest.approx(4, abs=1e-4)


@pytest.mark.server
@pytest.mark.soak
def test_final_model_is_the_one_that_remains_after_going_back(desk, seaweedfs):
    desk.simulate(*TWO, "--rounds", "2")
    assert final() == 3
    edit("discardedRounds: [2]")

    desk.simulate(*TWO, "--rounds", "2")
    assert final() == 2

    desk.simulate(*TWO, "--rounds", "4")
    assert final() == 3.5
    run_saved_commands(desk, seaweedfs, "discard")
    assert final("final/model.safetensors") == 3.5


DIVERGING = (
    *(MODEL, "--sites", "1", "--script", "python diverge.py", "--rounds", "5"),
    *("--best", "loss", "--setting", "step=2", "--resume"),
)


@pytest.mark.server
def test_early_finish_leaves_results_and_commands_that_repeat_it(desk, seaweedfs, capsys):
    output = desk.simulate(*DIVERGING, "--patience", "1", "--method", "FedAvgM")

    assert (final(), final("trial/best.safetensors")) == (4, 0)
    assert len(re.findall("warning: .*serverMomentum", output)) == 1
    ending = output.rpartition("\n\n")[2]
    assert len(ending.splitlines()) <= 12
    for text in ("finished early", "loss 2", "trial/best.safetensors", "disk space"):
        assert text in ending
    assert "nothing was trained" not in output
    run_saved_commands(desk, seaweedfs, "early")
    assert (final("final/model.safetensors"), final("best/model.safetensors")) == (4, 0)

    log = Path("trial/run.log").read_text()
    Path("trial/best.safetensors").unlink()
    output = desk.simulate(*DIVERGING, "--method", "FedAvgM")

    assert "nothing was trained" in output
    assert "--patience" in output
    assert "round 1:" not in output
    assert Path("trial/run.log").read_text() == log
    assert final("trial/best.safetensors") == 0

    expected = saved_report() | {"trial": "moved"}
    Path("trial").rename("moved")
    assert main(["report", "moved", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == expected
    assert desk.processes() == []

    users_folder = Path("moved/best")
    users_folder.mkdir()
    remove_results(TrialFolder(Path("moved")))
    assert list(Path("moved").glob("best*")) == [users_folder]


@pytest.mark.server
def test_warning_appears_once_when_it_arises_and_once_in_the_summary(desk):
    output = desk.simulate(MODEL, "--sites", "1", *EXEC, "--rounds", "1", "--best", "loss")

    progress, _, ending = output.rpartition("\n\n")
    assert (progress.count("'loss'"), ending.count("'loss'")) == (1, 1)


@pytest.mark.server
@pytest.mark.soak
def test_early_finish_continues_after_more_patience_or_a_discard(desk):
    desk.simulate(*DIVERGING, "--patience", "1")

    desk.simulate(*DIVERGING, "--patience", "2", "--script", "false", status=3)
    assert list(Path("trial").glob("report.*")) == list(Path("trial").glob("best*")) == []

    output = desk.simulate(*DIVERGING, "--patience", "2")
    assert final() == 6
    assert "round 1:" not in output

    edit("discardedRounds: [2]")
    file = Path("trial/series.yaml")
    file.write_text(file.read_text().replace('"step": 2', '"step": -3'))
    output = desk.simulate(*DIVERGING)
    assert "overrides --setting step=2" in output
    assert final("trial/best.safetensors") == saved_report()["best"]["value"] < 0
    assert "--setting step=-3" in commands()


@pytest.mark.server
@pytest.mark.soak
def test_best_folder_has_the_config_and_never_replaces_the_users_own(desk):
    Path("initial").mkdir()
    Path(MODEL).rename("initial/model.safetensors")
    Path("initial/config.json").write_text('{"model_type": "gpt2"}')
    with TrialFolder(Path("trial")).claimed():
        Path("trial/best").mkdir()
        Path("trial/best/model.safetensors").write_text("mine")
    arguments = ("initial", *DIVERGING[1:], "--rounds", "1")

    assert "did not create trial/best" in desk.simulate(*arguments)
    assert Path("trial/best/model.safetensors").read_text() == "mine"

    Path("trial/best").rename("mine")
    desk.simulate(*arguments)
    assert final("trial/best/model.safetensors") == 0
    assert Path("trial/best/config.json").read_text() == '{"model_type": "gpt2"}'


@pytest.mark.server
@pytest.mark.soak
def test_edited_rounds_outlast_the_same_command(desk):
    desk.simulate(*TWO, "--rounds", "1")
    file = Path("trial/series.yaml")
    file.write_text(file.read_text().replace("  rounds: 1", "  rounds: 2"))

    desk.simulate(*TWO, "--rounds", "1")
    assert final() == 3

    desk.simulate(*TWO)
    assert final() == 3


@pytest.mark.server
@pytest.mark.soak
def test_removed_member_does_not_end_the_trial(desk):
    Path("hang-site-2-1").touch()
    process = desk.start(MODEL, "--sites", "3", *EXEC, "--rounds", "2")
    desk.wait_until(Path("hanging").exists)
    file = Path("trial/series.yaml")
    file.write_text(file.read_text().replace('    - name: "site-2"\n', ""))

    assert process.wait(PATIENCE) == 0, desk.output
    assert final() == 3


@pytest.mark.server
@pytest.mark.soak
def test_trial_refuses_another_model(desk):
    desk.simulate(*TWO, "--rounds", "1")
    save_file({"w": np.ones(4, "f4")}, "other.safetensors")

    assert "other.safetensors" in desk.simulate("other.safetensors", *TWO[1:], status=2)


@pytest.mark.server
@pytest.mark.soak
@pytest.mark.parametrize(
    ("program", "cause"), [("raise SystemExit(7)", "status 7"), ("pass", "GRADSHARDING_METRICS")]
)
def test_failing_evaluator_ends_the_trial(desk, program, cause):
    output = desk.simulate(*TWO, "--rounds", "1", "--evaluate", f"python -c '{program}'", status=3)
    assert re.search(f"(?s)error: site-. failed in round 1: .*{cause}", output)

    output = desk.simulate(*TWO, "--rounds", "1", "--evaluate", "python score.py")
    assert "evaluation of the model of round 1: loss mean 2" in output


@pytest.mark.server
@pytest.mark.soak
def test_script_that_leaves_early_ends_the_trial(desk):
    output = desk.simulate(MODEL, "--sites", "1", "--script", "python -c pass", status=3)
    assert "site-0 has exited, but round 1 needs it" in output


@pytest.mark.server
@pytest.mark.soak
@pytest.mark.parametrize("options", [(), ("--secure",)], ids=["plain", "secure"])
def test_script_that_sends_no_scores_still_gives_the_model(desk, options):
    job = ("--sites", "3", "--rounds", "1", "--evaluation", "--script", "python script.py")
    output = desk.simulate(MODEL, *job, *options)
    assert "has exited without scoring the latest model" in output
    assert (desk.folder / "trial/model.safetensors").is_file()
    assert ("share_metrics=True" in output) == bool(options)


@pytest.mark.server
@pytest.mark.soak
def test_failed_series_shows_the_runners_log(desk):
    edited = TRAINER.replace("target = 8 *", "target = float('nan') *")
    Path("train.py").write_text(edited)
    output = desk.simulate(*TWO, "--rounds", "1", status=3)
    assert "The end of trial/run.log" in output
    assert not Path("trial/model.safetensors").exists()


@pytest.mark.server
@pytest.mark.soak
@pytest.mark.parametrize(
    "options",
    [
        ("--exec", "python -c 'import runpy\nrunpy.run_path(\"train.py\")  # $HOME \\ `x`'"),
        (*EXEC, "--secure", "--evaluate", "python score.py", "--best", "loss"),
        (*EXEC, "--compression", "int8", "--method", "FedMedian"),
        ("--function", "functions.py:train", "--test", "functions.py:score", "--sample", "3"),
        ("--script", "python script.py"),
        ("--script", "python script.py", "--secure"),
    ],
    ids=["quoting", "secure", "median", "function", "script", "secure-script"],
)
def test_saved_commands_give_the_same_model_on_another_store(desk, seaweedfs, request, options):
    desk.simulate(MODEL, "--members", "a,b,c", "--rounds", "2", *options)
    assert final() == pytest.approx(6, abs=0.05)

    run_saved_commands(desk, seaweedfs, request.node.callspec.id)
    assert final("final/model.safetensors") == final()


def run_saved_commands(desk, seaweedfs, prefix):
    """Fill in the capitals of real-bucket.txt, and play the coordinator and the sites."""
    script = ""
    for line in commands().splitlines():
        line = line.replace("BUCKET/PREFIX", f"simulated/{prefix}")
        line = re.sub(r"(\w)=KEY", r"\1=$(cat \1.public)", line)
        line = line.replace("FINGERPRINT", "$(awk '/^fingerprint/ {print $2}' roster)")
        if " keygen " in line:
            line += f" > {line.split()[-1][0]}.public"
        elif line.startswith("gradsharding roster"):
            line += " > roster"
        elif line.startswith(("gradsharding run", "GRADSHARDING_")):
            line += " &"
        elif line.startswith("gradsharding download"):
            line = f"wait; {line}"
        script += f"{line}\n"
    seaweedfs.create_bucket("simulated")
    store = {
        "AWS_ENDPOINT_URL": seaweedfs.endpoint,
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
        "XDG_STATE_HOME": str(desk.folder / "state"),
    }
    command = ["timeout", str(PATIENCE), "bash", "-ec", script]
    subprocess.run(command, env=desk.environment | store, check=True)


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("--exec python", "--sites"),
        ("--sites 2 --members a,b --exec python", "--members"),
        ("--members a,../b --exec python", "../b"),
        ("--members a,a --exec python", "repeats"),
        ("--sites 2", "--exec"),
        ("--sites 2 --exec python --script python", "--script"),
        ("--sites 2 --script python --max-trainers 1", "--max-trainers"),
        ("--sites 2 --script python --gpus 0,all", "--gpus"),
        ("--sites 2 --script python --evaluate python", "--evaluate"),
        ("--sites 2 --script python --num-examples 1", "--num-examples"),
        ("--sites 2 --function train.py", "FILE.py:FUNCTION"),
        ("--sites 2 --function absent.py:train", "absent.py"),
        ("--sites 2 --function train.py:train --exec python", "one of --function"),
        ("--sites 2 --function train.py:train --num-examples 1", "--num-examples"),
        ("--sites 3 --function train.py:train --secure", "--secure cannot"),
        ("--sites 2 --script python --test train.py:score", "--test"),
        ("--sites 2 --rounds 0", "--evaluate"),
        ("--sites 3 --exec python --sample 2 --secure", "--sample"),
        ("--sites 2 --exec train.py", "train.py"),
        ("--sites 2 --exec 'A=1 python'", "gradsharding simulate itself"),
        ("--sites 2 --exec python --evaluate ''", "--evaluate"),
        ("--sites 2 --exec python --evaluation", "--evaluate"),
        ("--sites 2 --exec python --secure", "--secure"),
        ("--sites 2 --exec python --min-clients 3", "--min-clients"),
        ("--sites 2 --exec python --setting lr", "NAME=VALUE"),
        ("--sites 2 --exec python --dir .", "--dir"),
        ("--sites 2 --exec python --dir train.py", "--dir"),
    ],
)
def test_invalid_options_create_nothing(desk, capsys, arguments, named):
    before = set(desk.folder.iterdir())
    assert main(["simulate", MODEL, *shlex.split(arguments)]) == 2
    assert named in capsys.readouterr().err
    assert set(desk.folder.iterdir()) == before


@pytest.fixture
def earlier_trial(desk):
    """The files of a trial of two sites and three rounds, without a store."""
    folder = TrialFolder(Path("trial"))
    options = {"--secure": False, "--method": "FedAvg", "--exclude": [], "--deadline": 3600}
    series = SeriesTemplate(
        bucket="simulation",
        prefix="trial/",
        name="trial",
        rounds=3,
        deadline_seconds=3600,
        method="FedAvg",
        members=("site-0", "site-1"),
        min_clients=2,
        endpoint="http://127.0.0.1:12345",
        region="us-east-1",
        addressing_style="Path",
        model_name="model.safetensors",
    )
    with folder.claimed():
        folder.write_record(TrialRecord(series.endpoint, list(series.members), 3, options))
        folder.series.write_text(series.render())
    return folder


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("--sites 3", "site-0, site-1"),
        ("--sites 2 --method FedAdam", "--method FedAvg"),
        ("--sites 2 --compression Int8", "without --compression"),
        ("--sites 2 --buffers w", "without --buffers"),
        ("--sites 2 --sample 1", "without --sample"),
        ("--sites 2 --seed 1", "without --seed"),
        ("--sites 2 --test train.py:score", "without --test"),
        ("--sites 2 --rounds 2", "--rounds 2"),
        ("--sites 2 --setting lr=1e-3", "--setting lr=0.001"),
        ("--sites 2 --parameter beta=0.1", "without --parameter"),
        ("--sites 2 --patience 2", "spec.best.patience"),
        ("--sites 2", "trial/store is missing"),
        ("--sites 2 --evaluate python", "evaluation: {}"),
    ],
)
def test_resuming_rejects_conflicting_options(earlier_trial, capsys, arguments, named):
    before = earlier_trial.series.read_text()
    assert main(["simulate", MODEL, *EXEC, *arguments.split()]) == 2
    assert named in capsys.readouterr().err
    assert earlier_trial.series.read_text() == before


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("127.0.0.1:12345", "127.0.0.1:12346", "http://127.0.0.1:12345"),
        ("  rounds: 3\n", "  rounds: 3\n  suspend: true\n", "trial is paused"),
        ('"site-1"', '"stranger"', "stranger"),
        ("  rounds: 3\n", "  rounds: 3\n  evaluation: {}\n", "--evaluate"),
        ("  rounds: 3\n", "  rounds: many\n", "spec.rounds"),
    ],
)
def test_resuming_rejects_edits_that_cannot_work(earlier_trial, capsys, old, new, named):
    earlier_trial.series.write_text(earlier_trial.series.read_text().replace(old, new))
    assert main(["simulate", *TWO]) == 2
    assert named in capsys.readouterr().err


@pytest.mark.parametrize(
    ("in_file", "given", "named"),
    [
        ("{lr: 1, mu: 2}", "--setting lr=1", "--setting mu=2"),
        ("{lr: 1, mu: 2}", "", "without --setting"),
        ("{lr: 1}", "--setting lr=1", "trial/store is missing"),  # checked after the options
        ("{}", "", "trial/store is missing"),
    ],
)
def test_setting_must_leave_the_file_too(earlier_trial, capsys, in_file, given, named):
    record = earlier_trial.read_record()
    record.options["--setting"] = ["lr=1", "mu=2"]
    earlier_trial.write_record(record)
    edit(f"trainerSettings: {in_file}")

    assert main(["simulate", *TWO, *given.split()]) == 2
    assert named in capsys.readouterr().err


def test_resuming_accepts_a_setting_that_was_recorded_with_spaces(earlier_trial, capsys):
    record = earlier_trial.read_record()
    record.options["--setting"] = ["clip =None"]
    earlier_trial.write_record(record)

    assert main(["simulate", *TWO, "--setting", "clip =None"]) == 2
    error = capsys.readouterr().err
    assert "write null" in error
    assert "trial/store is missing" in error  # checked after the options


@pytest.mark.parametrize("text", ["", "[]", '{"version": 2}'])
def test_damaged_record_is_named(earlier_trial, capsys, text):
    Path("trial/.simulate/trial.json").write_text(text)
    assert main(["simulate", *TWO]) == 2
    assert "trial.json" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "named"),
    [(".", "not a trial"), ("trial", "trial/store"), ("trial --profile mine", "--profile")],
)
@pytest.mark.parametrize("name", ["report", "watch"])
def test_unreadable_trial_is_explained_and_left_alone(
    earlier_trial, capsys, name, arguments, named
):
    before = set(Path().rglob("*"))
    assert main([name, *arguments.split()]) == 2
    assert named in capsys.readouterr().err
    assert set(Path().rglob("*")) == before


@pytest.mark.server
def test_trial_of_a_release_can_be_verified_and_watched(desk, capsys):
    for name, body in frozen.load("68a5aed1", "trial.json")["files"].items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(body)

    assert main(["verify", "trial", "--round", "3"]) == 0, capsys.readouterr().err

    # Nothing runs the added rounds, so watch must not wait for them.
    series = Path("trial/series.yaml")
    series.write_text(series.read_text().replace("  rounds: 3", "  rounds: 5"))
    assert main(["watch", "trial", "--html", "watched.html"]) == 0
    output = "".join(capsys.readouterr())
    assert "round 3: succeeded" in output
    assert "trial is stopped" in output
    assert Path("watched.html").exists()


@pytest.mark.server
@pytest.mark.soak
@pytest.mark.xdist_group("frozen-trial")
def test_trial_of_a_release_needs_its_port_only_to_resume(desk):
    restore_files(frozen.load("68a5aed1", "trial.json")["files"], Path())
    port = urlsplit(TrialFolder(Path("trial")).read_record().endpoint).port

    with socket.create_server(("127.0.0.1", port)):
        assert main(["report", "trial"]) == 0
        assert f"port {port}" in desk.simulate(*TWO, "--rounds", "4", status=4)


def test_missing_extra_is_named(desk):
    script = "import sys; sys.modules['yaml'] = None; import gradsharding.cli as cli; sys.exit(cli.main())"
    command = [sys.executable, "-c", script, "simulate", *TWO]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "pip install '.[demo]'" in done.stderr
    assert not Path("trial").exists()
