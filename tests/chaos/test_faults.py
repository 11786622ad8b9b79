"""Faults count only if they hit, and the series waits for those that need it."""

import shutil
import signal
import subprocess
import sys
import threading
import uuid
from contextlib import closing, nullcontext
from dataclasses import replace

import pytest
import urllib3
from chaos.injector import Injector
from chaos.network import Network
from chaos.nodes import Nodes
from chaos.processes import ON_WORKERS, Processes
from chaos.schedule import KEYS, KILL, KINDS, NODE, OPERATOR, PAUSE, SERIES, Fault, Stage, schedule
from support.e2e.outages import DOCUMENT_BYTES, Outages
from support.e2e.private_cluster import ClusterError
from support.e2e.waiting import wait_for
from support.memory_store import MemoryStore

FAULT = Fault(1, Stage.REDUCING, OPERATOR, KILL, delay=0, seconds=0, choice=0)
END_OF_ROUND = (1, Stage.COMMITTED)


class LocalCluster:
    """The worker "busy" is this machine, and the other one runs nothing."""

    control_plane = "control-plane"

    def __init__(self):
        self.frozen = set()
        self.freeze = self.frozen.add
        self.thaw = self.frozen.discard

    def workers(self):
        return ["idle", "busy"]

    def call(self, _docker, _exec, node, *command, check):
        words = list(map(str, command)) if node == "busy" else ["true"]
        return subprocess.run(words, capture_output=True, text=True, check=check)


@pytest.fixture
def child():
    """A process with a unique name, which echoes its input."""
    if sys.platform != "linux" or not shutil.which("pgrep"):
        pytest.skip("needs procps, as on a node")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([uuid.uuid4().hex], executable="cat", **pipes) as process:
        assert responds(process)
        yield process
        process.kill()


@pytest.fixture
def processes(child):
    return Processes(LocalCluster(), dict.fromkeys(ON_WORKERS, f"^{child.args[0]}$"), waits=[0])


@pytest.fixture
def outages():
    with closing(MemoryStore()) as store:
        address = store.origin.removeprefix("http://")
        with closing(Outages(address, "127.0.0.1")) as made:
            yield made


def responds(child):
    child.stdin.write(b"x")
    return child.stdout.read(1) == b"x"


def injector_of(action, *faults):
    return Injector(faults, {KILL: action, PAUSE: action}, print)


def inject(action, *faults):
    injector = injector_of(action, *faults)
    injector.advance(END_OF_ROUND)
    injector.join()
    return len(injector.hits), injector.errors


def test_two_kills_of_one_process_count_once(processes, child):
    assert inject(processes.signal, FAULT, replace(FAULT, choice=1)) == (1, [])
    assert child.wait() == -signal.SIGKILL


def test_paused_process_is_resumed(processes, child):
    assert inject(processes.signal, replace(FAULT, action=PAUSE, seconds=0.01)) == (1, [])
    assert responds(child)


def test_pause_of_stopped_process_is_not_counted(processes, child):
    child.send_signal(signal.SIGSTOP)
    state = ["ps", "-o", "state=", "-p", str(child.pid)]
    wait_for("the process stops", lambda: subprocess.check_output(state).strip() == b"T")
    assert inject(processes.signal, replace(FAULT, action=PAUSE, seconds=0.01)) == (0, [])


def test_only_a_node_that_runs_the_product_is_frozen(processes, child):
    cluster = LocalCluster()
    nodes = Nodes(cluster, processes)
    with nodes.freeze(FAULT):
        assert cluster.frozen == {"busy"}
    assert cluster.frozen == set()
    child.kill()
    child.wait()
    for action in (nodes.freeze, nodes.lose, nodes.drain):
        assert inject(action, FAULT) == (0, [])


def test_no_command_can_start_in_a_node_while_it_freezes(processes):
    locked = []
    cluster = LocalCluster()
    cluster.freeze = lambda node: locked.append(processes.lock_of(node).locked())
    with Nodes(cluster, processes).freeze(FAULT):
        assert locked == [True]


def test_cluster_without_minio_on_its_control_plane_is_rejected():
    with pytest.raises(ClusterError, match="MinIO must run on control-plane"):
        Processes(LocalCluster()).require_servers()


def test_outage_that_no_request_meets_is_not_counted(outages):
    network = Network(outages, wait_seconds=0)
    for action in (network.cut, network.fill):
        assert inject(action, FAULT) == (0, [])


def test_nearly_full_store_rejects_only_large_writes_until_it_is_repaired(outages):
    def is_rejected(size):
        url = f"{outages.public.endpoint}/bucket/key"
        return urllib3.request("PUT", url, body=bytes(size), retries=False).status == 507

    with outages.fill_store(DOCUMENT_BYTES):
        assert is_rejected(DOCUMENT_BYTES + 1)
        assert not is_rejected(DOCUMENT_BYTES)
    assert not is_rejected(DOCUMENT_BYTES + 1)


def test_failed_fault_is_reported_and_not_counted():
    def fail(_fault):
        raise OSError("no docker")

    hits, (error,) = inject(fail, FAULT)
    assert hits == 0
    assert "no docker" in error


def test_hit_after_the_end_of_the_series_is_not_counted():
    def hit_late(_fault):
        injector.stop()
        return nullcontext("node")

    injector = injector_of(hit_late, FAULT)
    injector.advance(END_OF_ROUND)
    injector.join()
    assert (injector.hits, injector.errors) == ([], [])


@pytest.mark.parametrize(("target", "holds_own_round"), [(SERIES, True), (NODE, False)])
def test_rounds_wait_for_their_faults(target, holds_own_round):
    begun = threading.Event()
    may_end = threading.Event()

    def hit_slowly(_fault):
        begun.set()
        may_end.wait()
        return nullcontext("node")

    injector = injector_of(hit_slowly, replace(FAULT, target=target))
    assert injector.holds_round(1, is_last=False) == holds_own_round
    assert injector.holds_round(2, is_last=False)
    injector.advance(END_OF_ROUND)
    begun.wait()
    assert injector.holds_round(2, is_last=False) == holds_own_round
    assert injector.holds_round(2, is_last=True)
    may_end.set()
    injector.join()
    assert not injector.holds_round(2, is_last=True)


def test_schedule_depends_only_on_arguments():
    faults = schedule(1, 100, 1)
    assert faults == schedule(1, 100, 1) != schedule(2, 100, 1)
    assert len(faults) == 100
    assert len({(fault.target, fault.action) for fault in faults}) == len(KINDS)


def test_last_round_starts_no_fault_that_could_outlast_it():
    assert {fault.round for fault in schedule(1, 2, 300) if fault.target in (NODE, KEYS)} == {1}
