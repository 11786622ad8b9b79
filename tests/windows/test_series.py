"""One compressed series across three sites: Wine, an old NumPy, and a mount that caches absent names."""

import os
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from support.address_check import guarded_path
from support.gateways.process import Process
from support.oldest_libraries import minimum_versions

ROUNDS = 3
WEIGHTS = 300_000
EXAMPLES = {"windows": 10, "old": 20, "cluster": 50}
TRAINER = Path(__file__).with_name("trainer.py")
SCANNER = Path(__file__).with_name("scanner.py")
GRADSHARDING = (sys.executable, "-m", "gradsharding")
WINDOWS_PYTHON = os.environ["WINDOWS_PYTHON"]
# Windows' Python cannot start if a standard stream is a Linux file.
WINE = ("bash", "-c", 'exec wine "$@" < <(:) > >(cat) 2>&1', "bash")


@pytest.fixture
def mount(tmp_path):
    """A view of the folder ``server`` that remembers absent names for longer than the test runs."""
    server = tmp_path / "server"
    mount = tmp_path / "cluster"
    server.mkdir()
    mount.mkdir()
    subprocess.run(["bindfs", "-o", "negative_timeout=3600", server, mount], check=True)
    yield mount
    subprocess.run(["umount", "--lazy", mount], check=True)


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def start(name, *command, **variables):
            log = tmp_path / f"{name}.log"
            process = Process(command, log, cwd=tmp_path, env=os.environ | variables)
            return stack.enter_context(process)

        yield start


@pytest.fixture
def coordinator(seaweedfs, start):
    seaweedfs.create_bucket("federation")
    access = {
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
        "AWS_ENDPOINT_URL": seaweedfs.endpoint,
    }

    def coordinator(line):
        words = line.split()
        return start(words[0], *GRADSHARDING, *words, **access)

    return coordinator


def join_on_windows(start, folder):
    """Join from cmd.exe, with an apostrophe in the trainer's path."""
    (folder / "O'Neil").mkdir()
    shutil.copy(TRAINER, folder / "O'Neil")
    trainer = rf"python O'Neil\trainer.py windows {EXAMPLES['windows']}"
    line = f'python -m gradsharding join --urls windows.json --exec "{trainer}"'
    (folder / "site.bat").write_text(f"{line}\nexit %errorlevel%\n")
    path = f"Z:{Path(WINDOWS_PYTHON).parent}"
    return start("windows", *WINE, "cmd", "/c", "site.bat", WINEPATH=path)


def join_on_linux(start, name, *folders, **variables):
    trainer = shlex.join(map(str, [sys.executable, TRAINER, name, EXAMPLES[name], *folders]))
    options = ["--urls", f"{name}.json", "--exec", trainer]
    return start(name, *GRADSHARDING, "join", *options, **variables)


def test_mount_hides_a_file_that_was_looked_up_too_early(mount, tmp_path):
    assert not (mount / "early").exists()
    (tmp_path / "server/early").touch()
    (tmp_path / "server/other").touch()
    assert not (mount / "early").exists()
    assert (mount / "other").exists()


def test_three_unlike_sites_reach_the_weighted_mean(mount, start, coordinator, tmp_path):
    random = np.random.default_rng(0)
    initial = random.standard_normal(WEIGHTS, np.float32)
    save_file({"w": initial}, tmp_path / "initial.safetensors")
    steps = random.uniform(-1, 1, (len(EXAMPLES), WEIGHTS)).astype(np.float32)
    for name, step in zip(EXAMPLES, steps, strict=True):
        np.save(tmp_path / f"{name}.npy", step)

    options = f"--members {','.join(EXAMPLES)} --rounds {ROUNDS} --compression Int8"
    coordinator(f"init initial.safetensors s3://federation/study/ {options}").succeed()
    coordinator("invite series.yaml --all").succeed()
    runner = coordinator("run series.yaml")
    scanner = start("scanner", *WINE, WINDOWS_PYTHON, f"Z:{SCANNER}", "windows")
    scanner.wait_for("scanning")
    windows = join_on_windows(start, tmp_path)
    old = join_on_linux(start, "old", PYTHONPATH=guarded_path(os.environ["OLD_NUMPY"]))
    cluster = join_on_linux(start, "cluster", mount, tmp_path / "server")
    sites = (windows, old, cluster)

    def has_ended():
        assert not any(site.child.poll() for site in sites), "a site has failed"
        return runner.child.poll() is not None

    runner.wait_until(has_ended)
    for process in (runner, *sites):
        process.succeed()
    coordinator("download s3://federation/study/latest.json --final final/").succeed()

    final = load_file(tmp_path / "final/model.safetensors")["w"]
    expected = initial + ROUNDS * np.average(steps, axis=0, weights=list(EXAMPLES.values()))
    # Uploads and patches each err by 1/254 of a step, and the next round makes up for that.
    np.testing.assert_allclose(final, expected, rtol=0, atol=2.1 / 254)
    for name in EXAMPLES:
        assert np.array_equal(load_file(tmp_path / name / "model.safetensors")["w"], final)
    assert not any(site.has_printed("downloading the full model") for site in sites)
    assert windows.output.count("training on win32") == ROUNDS
    assert old.output.count(f"with NumPy {minimum_versions()['numpy']}") == ROUNDS
    assert cluster.output.count("training on linux") == ROUNDS
    assert scanner.has_printed("holding model")
    assert scanner.has_printed("holding .*update")
