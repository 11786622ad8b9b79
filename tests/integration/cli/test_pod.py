"""The launcher of a site's pod, as a process of its own."""

import subprocess
import sys
from pathlib import Path

import pytest
from support.e2e.waiting import wait_for
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore

from gradsharding._shared.documents.status_notice import KILLED_VARIABLE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="pods run Linux")

SAVES_ON_SIGTERM = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(print("saved")))
print("training", flush=True)
time.sleep(600)
"""
FAILS_ONCE = """
import pathlib
from gradsharding import errors
from gradsharding._shared.documents.site_failure import recording_errors
with recording_errors():
    if not pathlib.Path("failed").exists():
        pathlib.Path("failed").touch()
        raise errors.{error}("the cause")
raise SystemExit({status})
"""


class Pod:
    def __init__(self, folder, name, command, options):
        self.log = folder / f"{name}.log"
        self._message = folder / f"{name}.message"
        self._message.touch()
        launcher = [sys.executable, "-m", "gradsharding.cli.pod", f"--state={folder}", *options]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*launcher, f"--termination-log={self._message}", "--", *command],
                cwd=folder,
                stdout=log,
                stderr=log,
            )

    def wait_for(self, text):
        wait_for(text, lambda: self.process.poll() is not None or text in self.log.read_text())
        assert text in self.log.read_text()

    def ending(self):
        return self.process.wait(90), self._message.read_text()


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_INVITATION", str(tmp_path / "a.json"))
    (tmp_path / "a.json").write_text("{}")
    pods = []

    def start(*command, options=()):
        pods.append(Pod(tmp_path, len(pods), command, options))
        return pods[-1]

    yield start
    for pod in pods:
        pod.process.terminate()
        pod.process.wait()


def test_command_starts_unchanged_once_there_is_an_invitation(start, tmp_path):
    (tmp_path / "a.json").unlink()
    pod = start("echo", "a", "--", "--state", "$HOME")
    pod.wait_for("waiting for an invitation")
    (tmp_path / "a.json").write_text("{}")
    assert pod.ending() == (0, "")
    assert pod.log.read_text().endswith("a -- --state $HOME\n")


def test_waiting_pod_can_be_stopped(start, tmp_path):
    (tmp_path / "a.json").write_text("")
    pod = start("true")
    pod.wait_for("waiting for an invitation")
    pod.process.terminate()
    assert pod.ending()[0] == 143


@pytest.mark.parametrize(
    ("script", "status"), [("exit 2", 2), ("exit 5", 3), ("exit 143", 3), ("kill -9 $$", 3)]
)
def test_only_a_usage_error_keeps_its_status(start, script, status):
    assert start("sh", "-c", script).ending() == (status, "")


@pytest.mark.parametrize(
    ("script", "is_reported"),
    [("kill -9 $PPID", True), ("kill -9 $$", True), ("exit 1", False), ("kill $PPID", False)],
    ids=["container", "command", "crash", "stop"],
)
def test_only_the_next_pod_learns_of_a_kill(start, script, is_reported):
    start("sh", "-c", script).ending()
    is_set = ("sh", "-c", f'test -n "${KILLED_VARIABLE}"')
    assert (start(*is_set).ending()[0] == 0) is is_reported
    assert start(*is_set).ending()[0] != 0


def test_missing_program_is_a_usage_error(start):
    status, message = start("no-such-trainer").ending()
    assert (status, "'no-such-trainer'" in message) == (2, True)


@pytest.mark.parametrize(
    ("error", "next_status", "ending"),
    [
        ("SettingsError", 0, (2, "the cause")),
        ("StoreRefused", 0, (3, "")),
        ("StoreUnreachable", 0, (0, "")),
        ("StoreUnreachable", 1, (3, "")),
    ],
)
def test_only_an_outage_is_retried_in_the_pod(start, error, next_status, ending):
    script = FAILS_ONCE.format(error=error, status=next_status)
    assert start(sys.executable, "-c", script).ending() == ending


def test_script_that_exits_cleanly_on_sigterm_does_not_complete_the_job(start):
    pod = start(sys.executable, "-c", SAVES_ON_SIGTERM)
    pod.wait_for("training")
    pod.process.terminate()
    assert pod.ending()[0] == 143
    assert "saved" in pod.log.read_text()


def test_command_that_outlasts_the_grace_period_is_not_a_crash(start, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_GRACE_SECONDS", "1")
    pod = start("sh", "-c", "trap '' TERM; echo training; sleep 60; echo survived")
    pod.wait_for("training")
    pod.process.terminate()
    status, message = pod.ending()
    assert status == 143
    assert "terminationGracePeriodSeconds" in message
    assert "survived" not in pod.log.read_text()


def test_eviction_with_a_short_grace_period_kills_the_launcher(start, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_GRACE_SECONDS", "30")
    pod = start("sh", "-c", "echo training; exec sleep 60")
    pod.wait_for("training")
    pod.process.terminate()
    with pytest.raises(subprocess.TimeoutExpired):
        pod.process.wait(1)  # the kubelet would send SIGKILL now
    assert pod.ending()[0] == 143


def test_temporary_files_are_on_the_volume_until_the_next_start(start, tmp_path, monkeypatch):
    monkeypatch.delenv("TMPDIR", raising=False)
    pod = start("mktemp")
    assert pod.ending() == (0, "")
    file = Path(pod.log.read_text().strip())
    assert file.is_relative_to(tmp_path)
    assert start("test", "!", "-e", file).ending() == (0, "")


def test_users_temporary_folder_is_used_and_never_emptied(start, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert start("sh", "-c", 'test -e "$TMPDIR/a.json"').ending() == (0, "")


def test_next_pod_waits_for_every_process_of_the_previous_one(start):
    old = start("sh", "-c", '"$0" -c "$1"; true', sys.executable, SAVES_ON_SIGTERM)
    old.wait_for("training")
    new = start("grep", "saved", old.log)
    new.wait_for("waiting for another pod")
    old.process.terminate()
    assert new.ending() == (0, "")


def test_link_follows_the_key_but_never_replaces_a_file(start, tmp_path):
    link = tmp_path / "site.key"
    link.symlink_to("earlier")
    assert start("true", options=["--key=mounted"]).ending() == (0, "")
    assert link.readlink() == tmp_path / "mounted"
    link.unlink()
    link.write_text("the only copy")
    status, message = start("true", options=["--key=mounted"]).ending()
    assert (status, str(link) in message) == (3, True)
    assert link.read_text() == "the only copy"


def test_replacement_counts_as_a_crash_of_a_secure_site(start, tmp_path):
    script = FAILS_ONCE.format(error="MemberRemoved", status=0)
    script = script.replace('"the cause"', '"the cause", "replaced"')
    pod = start(sys.executable, "-c", script, options=["--key=mounted"])
    pod.wait_for("waiting for a new invitation")
    (tmp_path / "a.json").write_text("new")
    assert pod.ending()[0] == 3


def test_join_outlasts_a_replacement_but_not_a_removal(start, tmp_path):
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        series.revoke("replaced")
        pod = start(
            sys.executable, "-m", "gradsharding", "join", "--urls=a.json", "--exec=sleep 600"
        )
        pod.wait_for("waiting for a new invitation")
        series.token = "second"
        series.invite()
        pod.wait_for("sleep 600")
        series.revoke("removed")
        status, message = pod.ending()
    assert (status, "'a' was removed" in message) == (5, True)
