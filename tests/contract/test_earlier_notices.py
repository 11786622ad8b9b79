"""Status notices meet release 1f84cefa, which knows none: its sites, runner and invitations."""

import shlex
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest
import safetensors.numpy
from support.cli_runner import CliRunner
from support.earlier_release import export
from support.member_scenario import MODEL, PATIENCE

from gradsharding.client import Federation
from gradsharding.documents.status_notice import SiteState, status_key

NAMES = ("north", "south")
WEIGHTS = {"w": np.ones(8, np.float32)}
NOTICE = status_key("sites/1/updates/", "north")
EARLIER_CLI = """
import sys
release = sys.argv.pop(1)
sys.path[:0] = [f"{release}/operator", f"{release}/reducer_image"]
from gradsharding import cli
assert cli.__file__.startswith(release)
sys.exit(cli.main())
"""
COPY_MODEL = shlex.join(["sh", "-c", 'cp "$GRADSHARDING_MODEL" "$GRADSHARDING_UPDATE"'])


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    return export(folder, "operator", "reducer_image", release="1f84cefa")


@pytest.fixture
def earlier(desk, release):
    """Start commands of the earlier release."""
    with ExitStack() as stack:

        def start(*arguments):
            process = subprocess.Popen(
                [sys.executable, "-c", EARLIER_CLI, release, *arguments],
                cwd=desk.folder,
                env=desk.environment(),
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


@pytest.fixture
def runner(desk, earlier):
    """A current runner, not yet started, for a series whose invitations are earlier ones."""
    desk.bucket.put(MODEL.format(round=0), safetensors.numpy.save(WEIGHTS))
    runner = CliRunner(desk, {})
    runner.apply(NAMES, 1)
    for name in NAMES:
        finish(earlier("invite", runner.file, name, "-o", f"{name}.json"))
    yield runner
    runner.kill()


def finish(process):
    output, _ = process.communicate(timeout=PATIENCE)
    assert process.returncode == 0, output
    return output


def enter(desk, name):
    site = Federation(urls=desk.folder / f"{name}.json", state_dir=desk.folder)
    site.wait(poll_seconds=0.1, timeout_seconds=PATIENCE)
    return site


def deliver(desk, name):
    with enter(desk, name) as site:
        site.upload(WEIGHTS, num_examples=1)


def crash(desk, name):
    with enter(desk, name) as site:
        site.report_end(MemoryError())


def test_earlier_invitation_reports_and_earlier_site_delivers(desk, runner, earlier):
    runner.start()
    crash(desk, "north")
    assert desk.bucket.get(NOTICE) == SiteState.OUT_OF_MEMORY.body
    deliver(desk, "north")
    options = ("--exec", COPY_MODEL, "--num-examples", "1", "--poll", "0.1")
    finish(earlier("join", "--urls", "south.json", *options))
    runner.wait_until_finished()


def test_earlier_runner_gets_no_notice_and_waits_despite_a_stored_one(desk, runner, earlier):
    desk.bucket.put(NOTICE, SiteState.FAILED.body)  # from before a downgrade
    process = earlier("run", runner.file)
    crash(desk, "north")
    assert desk.bucket.get(NOTICE) == SiteState.FAILED.body
    deliver(desk, "south")
    deliver(desk, "north")
    assert "rejected" not in finish(process)
    assert desk.bucket.stat(MODEL.format(round=1)) is not None
