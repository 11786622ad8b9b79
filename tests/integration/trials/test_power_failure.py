"""A trial resumes from what had reached the disk, or says that its store is damaged.

The image of a mounted file system lacks all that is still cached, like a disk after a power failure.
"""

import os
import subprocess
import sys

import pytest
from safetensors.numpy import load_file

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

simulate({"w": np.zeros(1000, np.float32)}, train=train, sites=2, rounds=int(sys.argv[1]), workers=0)
"""
# The kernel may write any cached file first. It is worst if that is the list of objects.
POWER_FAILURE = """
truncate --size 64M disk.img
mkfs.ext4 -q -b 4096 disk.img
mkdir disk survived
mount -o loop disk.img disk
HANGS=$PWD/hangs unshare --pid --mount-proc --kill-child --wd disk "$0" ../study.py 4 &
until [ -e hangs ]; do kill -0 $!; sleep 0.1; done
kill -KILL $!
flock disk/trial/store/in-use sync disk/trial/store/data/filerldb2/*/*.log
cp disk.img survived.img
mount -o loop survived.img survived
cp -a survived/trial .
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


@pytest.mark.parametrize(("pattern", "size"), [("*.idx", 0), ("*.dat", 8)])
def test_damaged_store_is_explained(run, tmp_path, pattern, size):
    assert run(sys.executable, "study.py", "1").returncode == 0
    for file in (tmp_path / "trial/store/data").glob(pattern):
        os.truncate(file, size)

    resumed = run(sys.executable, "study.py", "2")

    assert resumed.returncode != 0
    error = resumed.stderr.partition("Traceback")[2]  # the retries before it look like an outage
    assert "trial/store is damaged" in error
    assert "check the endpoint" not in error
