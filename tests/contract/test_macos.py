"""Trials, rounds and the demo on macOS: simulated on Linux (see support.macos), and real on a Mac."""

import json
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support import macos
from support.reducer.object_server import ObjectServer
from support.reducer.shards import make_shard

from gradsharding._shared.store.embedded import supervisor, without_aws_variables
from gradsharding._shared.store.embedded.seaweedfs import Ports

MIB = 1 << 20
PATIENCE = 300
UNCAPPED = "without a memory cap"

TRAINER = """
import os, pathlib, time
from gradsharding.client import load
from gradsharding.numpy import save_update

w = load(os.environ["GRADSHARDING_MODEL"])["w"]
if w[0] > 0:
    pathlib.Path("second-round").touch()
    while not pathlib.Path("continue").exists():
        time.sleep(0.05)
step = 1 + 2 * int(os.environ["GRADSHARDING_SITE_INDEX"])
save_update({"w": w + step}, os.environ["GRADSHARDING_UPDATE"], num_examples=1)
"""


def live_processes():
    """Return the parent and the command of each process, by PID."""
    listing = subprocess.check_output(["ps", "-A", "-ww", "-o", "pid=,ppid=,stat=,command="])
    found = {}
    for line in listing.splitlines():
        pid, parent, state, *words = line.decode(errors="replace").split()
        if not state.startswith("Z"):
            found[int(pid)] = (int(parent), " ".join(words))
    return found


class Mac:
    """Runs one Python program in a folder, and keeps track of the processes that it starts."""

    def __init__(self, folder):
        self.folder = folder
        self.executable = Path(sys.executable)
        if sys.platform != "darwin":
            self.executable = macos.install(folder)
        self.environment = without_aws_variables(os.environ)
        self.environment["PATH"] = f"{self.executable.parent}:{os.environ['PATH']}"
        self.process = None
        self._noted = set()

    def start(self, *arguments):
        with (self.folder / "output").open("w") as output:
            self.process = subprocess.Popen(
                [self.executable, *arguments],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def python(self, program):
        self.start("-c", textwrap.dedent(program))

    def cli(self, *arguments):
        self.start("-m", "gradsharding", *arguments)

    @property
    def output(self):
        return (self.folder / "output").read_text()

    def finish(self, status=0):
        assert self.process.wait(PATIENCE) == status, self.output
        return self.output

    def note_processes_when(self, condition):
        """Wait for the condition, note the program's descendants, and return their commands."""
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert self.process.poll() is None, self.output
            assert time.monotonic() < deadline, self.output
            time.sleep(0.05)
        processes = live_processes()
        generation = {self.process.pid}
        while generation := {pid for pid, (parent, _) in processes.items() if parent in generation}:
            self._noted |= generation
        return "\n".join(processes[pid][1] for pid in self._noted)

    def survivors(self):
        """Wait for the noted processes to end, and return the commands of those that do not."""
        deadline = time.monotonic() + 30
        while True:
            processes = live_processes()
            self._noted &= processes.keys()
            if not self._noted or time.monotonic() > deadline:
                return [processes[pid][1] for pid in self._noted]
            time.sleep(0.3)

    def close(self):
        self.process.kill()
        self.process.communicate()
        for pid in self._noted & live_processes().keys():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.fixture
def mac(tmp_path):
    mac = Mac(tmp_path)
    yield mac
    mac.close()


def start_trial(mac):
    """Start a trial, and return when a trainer waits in its second round."""
    np.savez(mac.folder / "initial.npz", w=np.zeros(1))
    (mac.folder / "train.py").write_text(TRAINER)
    options = ("--sites", "2", "--rounds", "2", "--dir", "trial")
    mac.cli("simulate", "initial.npz", "--exec", "python train.py", *options)
    commands = mac.note_processes_when((mac.folder / "second-round").exists)
    for name in ("gradsharding_reducer", "gradsharding._tools.trials.workers", "train.py"):
        assert name in commands


def test_trial_finishes_and_says_that_reducers_are_uncapped(mac):
    start_trial(mac)
    (mac.folder / "continue").touch()
    assert mac.finish().count(UNCAPPED) == 1
    assert safetensors.numpy.load_file(mac.folder / "trial/model.safetensors")["w"].tolist() == [4]
    assert mac.survivors() == []


@pytest.mark.parametrize(("name", "status"), [("SIGINT", 130), ("SIGTERM", 130), ("SIGKILL", -9)])
@pytest.mark.soak
def test_stopped_trial_leaves_no_process(mac, name, status):
    start_trial(mac)
    os.killpg(mac.process.pid, signal.Signals[name])  # the whole group, as a terminal does
    mac.finish(status)
    assert mac.survivors() == []


def start_demo(mac):
    mac.cli("demo", "--quick", "--rounds", "1")
    commands = mac.note_processes_when(lambda: "bits verified" in mac.output)
    assert "weed" in commands
    assert "gradsharding_reducer" in commands


@pytest.mark.soak
def test_demo_finishes_and_says_that_reducers_are_uncapped(mac):
    start_demo(mac)
    output = mac.finish()
    assert UNCAPPED in output
    assert "no cap" in output
    assert mac.survivors() == []


@pytest.mark.soak
@pytest.mark.parametrize(("name", "status"), [("SIGINT", 130), ("SIGTERM", 130), ("SIGKILL", -9)])
def test_stopped_demo_leaves_no_process(mac, name, status):
    start_demo(mac)
    os.killpg(mac.process.pid, signal.Signals[name])
    mac.finish(status)
    assert mac.survivors() == []


def test_manifest_records_uncapped_reducers_and_their_memory(mac, seaweedfs):
    bucket = seaweedfs.create_bucket("macos")
    update = safetensors.numpy.save({"w": np.ones(MIB // 4)}, {"num_examples": "1"})
    bucket.put("updates/a.safetensors", update)
    resource = {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationRound",
        "metadata": {"name": "macos"},
        "spec": {
            "store": {"endpoint": seaweedfs.endpoint},
            "updates": {"bucket": "macos", "prefix": "updates/", "minCount": 1},
            "output": {"bucket": "macos", "key": "model.safetensors"},
        },
    }
    (mac.folder / "round.yaml").write_text(json.dumps(resource))
    mac.environment["AWS_ACCESS_KEY_ID"] = seaweedfs.access_key
    mac.environment["AWS_SECRET_ACCESS_KEY"] = seaweedfs.secret_key
    mac.cli("run", "round.yaml", "--no-wait")
    assert UNCAPPED in mac.finish()
    [attempt] = json.loads(bucket.get("model.safetensors.manifest.json"))["attempts"]
    assert (attempt["memory_cap"], attempt["kernels"]) == ("none", "numpy")
    assert 10 * MIB < attempt["peak_rss_bytes"] < 1024 * MIB


def test_busy_reducer_exits_with_killed_owner(mac):
    reading = threading.Event()
    over = threading.Event()

    def hang(handler):
        reading.set()
        over.wait()
        handler.close_connection = True

    with ObjectServer() as server, ExitStack() as cleanup:
        cleanup.callback(over.set)
        task = make_shard(server, [("F32", 5000)], [1, 2], part_bytes=MIB).task
        server.faults = lambda method, path, nth: hang
        mac.python(
            f"""
            import asyncio
            from gradsharding._coordinator.platforms.base import FunctionSpec
            from gradsharding._coordinator.platforms.local.platform import LocalPlatform
            from gradsharding_reducer.task import ReduceTask
            platform = LocalPlatform()
            asyncio.run(platform.prepare(FunctionSpec(96, 600, 1, 1, ({server.origin!r},))))
            asyncio.run(platform.invoke(ReduceTask.from_json({task.to_json()!r}), 1))
            """
        )
        assert "gradsharding_reducer" in mac.note_processes_when(reading.is_set)
        mac.process.kill()
        assert mac.survivors() == []


def test_reducer_gets_certificates_and_writes_no_core_file(mac):
    mac.python(
        """
        import asyncio
        from gradsharding._coordinator.platforms.local.launcher import Launcher, Sandbox
        launcher = Launcher()
        asyncio.run(launcher.choose_cap())
        command = ["/bin/sh", "-c", "echo $GRADSHARDING_CA_PEM; ulimit -H -c"]
        print(asyncio.run(launcher.run(command, Sandbox(1, ca_pem="PEM"))).stdout.decode())
        """
    )
    assert mac.finish().split() == ["PEM", "0"]


def test_shell_script_of_a_site_ends_with_killed_trial(mac):
    mac.python(
        """
        import os, pathlib
        from gradsharding._tools.trials.processes import Launch, supervising
        with supervising() as start:
            script = ["/bin/sh", "-c", "sleep 600 & touch started; wait"]
            start(Launch(script, os.environ, pathlib.Path("log")))
            input()
        """
    )
    assert "sleep 600" in mac.note_processes_when((mac.folder / "started").exists)
    mac.process.kill()
    assert mac.survivors() == []


def test_store_ends_with_killed_supervisor(mac):
    mac.start("-I", supervisor.__file__, "", "/bin/sh", "-c", "sleep 600 & touch started; wait")
    assert "sleep 600" in mac.note_processes_when((mac.folder / "started").exists)
    mac.process.kill()
    assert mac.survivors() == []


def test_supervisor_cleans_up_after_store_that_exits(mac):
    mac.start("-I", supervisor.__file__, "a.sock", "touch", "a.sock")
    assert mac.finish() == ""
    assert not (mac.folder / "a.sock").exists()


def test_store_sockets_have_short_paths():
    sockets = Ports(*[55_535] * 5).sockets()
    assert max(map(len, sockets)) < macos.SOCKET_PATH_BYTES


def test_intel_mac_is_told_how_to_get_a_store(mac):
    mac.python(
        """
        import os, platform, sys
        from gradsharding.cli import main
        platform.machine = lambda: "x86_64"
        os.access = lambda path, mode: not str(path).endswith("weed")
        sys.exit(main(["store", "--dir", "s3"]))
        """
    )
    output = mac.finish(4)
    assert all(word in output for word in ("Intel", "weed", "PATH"))


RULES = """
import ctypes, os, resource, socket, subprocess, time

def fails(call, *arguments):
    try:
        call(*arguments)
    except (OSError, AttributeError) as error:
        print(type(error).__name__)

fails(open, "/proc/self/status")
fails(os.stat, "/proc/self/stat")
fails(getattr, os, "sched_getaffinity")
fails(getattr, ctypes.CDLL(None), "prctl")
fails(socket.socket(socket.AF_UNIX).bind, "s" * 104)
zombie = subprocess.Popen(["true"], process_group=0)
while b"Z" not in subprocess.check_output(["ps", "-o", "stat=", "-p", str(zombie.pid)]):
    time.sleep(0.05)
fails(os.killpg, zombie.pid, 15)
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss > 1 << 20)
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""


def test_rules_of_macos_hold_in_an_isolated_child(mac):
    """On a Mac, this checks the simulation's assumptions."""
    mac.python(
        f"import subprocess, sys; subprocess.run([sys.executable, '-I', '-S', '-c', {RULES!r}])"
    )
    assert mac.finish().split() == [
        *["FileNotFoundError"] * 2,
        *["AttributeError"] * 2,
        "OSError",
        "PermissionError",
        "True",
        str(macos.OPEN_FILES),
    ]
