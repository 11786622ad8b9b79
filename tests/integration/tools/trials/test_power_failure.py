"""A trial resumes after a power failure or on a full disk, or says that its store is damaged.

The image of a mounted file system lacks all that is still cached, like a disk after a power failure.
"""

import os
import shutil
import subprocess
import sys

import pytest
from compatibility import frozen
from compatibility.trial import restore_files
from safetensors.numpy import load_file

from gradsharding_reducer.folder_store.storage import read_record

pytestmark = [pytest.mark.soak, pytest.mark.server]

STUDY = """
import os, pathlib, sys, time
import numpy as np
from gradsharding.trials import simulate

def train(weights, site):
    if site.round == 3 and site.index == 1 and "HANGS" in os.environ:
        pathlib.Path(os.environ["HANGS"]).touch()
        time.sleep(600)
    return {"w": weights["w"] + site.round + site.index}, 1

initial = {"w": np.zeros(100_000, np.float32)}
simulate(initial, train=train, sites=2, rounds=int(sys.argv[1]), workers=0, resume=True)
"""
POWER_FAILURE = """
truncate --size 64M disk.img
mkfs.ext4 -q -b 4096 disk.img
mkdir disk survived
mount -o loop disk.img disk
HANGS=$PWD/hangs unshare --pid --mount-proc --kill-child --wd disk "$0" ../study.py 4 &
until [ -e hangs ]; do kill -0 $!; sleep 0.1; done
kill -KILL $!
flock disk/trial/.simulate/lock true
cp disk.img survived.img
mount -o loop survived.img survived
cp -a survived/trial .
"""
# Only the store is on the small disk, so that it fails before any site does.
FULL_DISK = """
mount -t tmpfs -o size=$1 none trial/store
cp -a store/. trial/store
"$0" study.py 3 2>error || true
mount -o remount,size=64M trial/store
"$0" study.py 3
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "study.py").write_text(STUDY)

    def run(*command):
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=600)

    return run


@pytest.mark.skipif(not os.access("/dev/loop-control", os.W_OK), reason="needs loop devices")
def test_trial_resumes_after_a_power_failure(run, tmp_path):
    failure = run("unshare", "--mount", "sh", "-ec", POWER_FAILURE, sys.executable)
    assert failure.returncode == 0, failure.stderr

    resumed = run(sys.executable, "study.py", "4")

    assert resumed.returncode == 0, resumed.stderr
    assert set(load_file(tmp_path / "trial/model.safetensors")["w"]) == {1.5 + 2.5 + 3.5 + 4.5}


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a file system")
@pytest.mark.parametrize("models", [4.6, 6.6], ids=["for a site", "for a reducer"])
def test_trial_explains_a_full_disk_and_loses_no_round(run, tmp_path, models):
    assert run(sys.executable, "study.py", "1").returncode == 0
    shutil.copytree(tmp_path / "trial/store", tmp_path / "store")

    size = str(int(models * 400_000))
    done = run("unshare", "--mount", "sh", "-ec", FULL_DISK, sys.executable, size)

    assert "trial/store is full" in (tmp_path / "error").read_text().splitlines()[-1]
    assert done.returncode == 0, done.stderr
    assert set(load_file(tmp_path / "trial/model.safetensors")["w"]) == {1.5 + 2.5 + 3.5}


def assert_explains_damage(resumed):
    assert resumed.returncode != 0
    error = resumed.stderr.rpartition("Traceback")[2]  # the retries before it look like an outage
    assert "trial/store is damaged" in error
    assert "check the endpoint" not in error


@pytest.mark.parametrize("key", ["0/model.safetensors", "1/model.safetensors"])
def test_flipped_bit_in_a_model_is_explained(run, tmp_path, key):
    assert run(sys.executable, "study.py", "1").returncode == 0
    record = read_record(tmp_path / f"trial/store/objects/simulation/trial/{key}@")
    file = tmp_path / "trial/store/data" / record.files[-1].name
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)

    assert_explains_damage(run(sys.executable, "study.py", "2"))


@pytest.mark.xdist_group("frozen-trial")
@pytest.mark.parametrize(("pattern", "size"), [("*.idx", 0), ("*.dat", 8)])
def test_damaged_server_of_an_earlier_trial_is_explained(run, tmp_path, pattern, size):
    restore_files(frozen.load("68a5aed1", "trial.json")["files"], tmp_path)
    for file in (tmp_path / "trial/store/data").glob(pattern):
        os.truncate(file, size)

    options = "--sites", "2", "--rounds", "4", "--exec", "python train.py", "--resume"
    command = sys.executable, "-m", "gradsharding", "simulate", "initial.safetensors"
    resumed = run(*command, *options)

    assert resumed.returncode == 4
    assert "trial/store is damaged" in " ".join(resumed.stderr.split())
