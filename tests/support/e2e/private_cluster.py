"""A kind cluster that belongs to one test run, with Knative Serving, MinIO and the project's images.

tests/e2e/kind/kind.sh sets it up, so that script's settings apply. With workers, Knative, Kourier,
CoreDNS and MinIO run on the control-plane node, and the pods of the tests on the workers. MinIO's
data survives the end of its container, but not of its pod.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

SCRIPT = Path(__file__).parents[2] / "e2e/kind/kind.sh"
PROGRAMS = ("docker", "kind", "kubectl", "helm")
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
CLEANUP_SECONDS = 60
"""How long an interrupted command may take to undo its changes, such as a frozen node."""
OWNER_VARIABLE = "E2E_PRIVATE_CLUSTER"
"""Set to the cluster's name in every command that ``PrivateCluster.run`` starts."""


class ClusterError(Exception):
    """The cluster cannot be set up, or an operation on it failed or was rejected."""


@dataclass
class PrivateCluster:
    """A kind cluster, and the environment of the commands that use it."""

    name: str
    environment: dict = field(repr=False)

    @classmethod
    def current(cls):
        """Return the cluster whose ``run`` started this process."""
        name = os.environ.get(OWNER_VARIABLE)
        if not name or os.environ.get("E2E_CONTEXT") != f"kind-{name}":
            raise ClusterError(
                "This command must be started by the run that created the cluster: use its make "
                "target, or tests/e2e/kind/run.py."
            )
        return cls(name, dict(os.environ))

    def run(self, *command, **variables):
        """Run a command with the settings of tests/e2e/conftest.py; return its exit status."""
        names = {OWNER_VARIABLE: self.name, "E2E_CONTEXT": f"kind-{self.name}"}
        return _run_in_group(command, self.environment | names | variables)

    def set_up(self, *steps, **variables):
        """Run steps of kind.sh on this cluster, and return the settings of the tests.

        One call of the script does both, because editing a source file changes the images' names.
        """
        names = {"E2E_KIND_CLUSTER": self.name, "E2E_CONTEXT": ""}
        command = (SCRIPT, *steps, "print_settings")
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            status = _run_in_group(command, self.environment | names | variables, output)
            output.seek(0)
            assignments = [line.split()[1] for line in output if line.startswith("export ")]
        if status:
            raise ClusterError(
                f"`kind.sh {' '.join(steps)}` failed with status {status} for the cluster "
                f"{self.name}: see its output above."
            )
        return dict(assignment.split("=", 1) for assignment in assignments)

    @property
    def control_plane(self):
        return f"{self.name}-control-plane"

    def nodes(self):
        """Return the names of the nodes, which are also those of their containers."""
        return sorted(self.call("kind", "get", "nodes", "--name", self.name).stdout.split())

    def workers(self):
        return [node for node in self.nodes() if node.startswith(f"{self.name}-worker")]

    def run_in_node(self, node, *command, check=True):
        """Run a command as root in a node; return the CompletedProcess."""
        self._require_node(node)
        return self.call("docker", "exec", node, *command, check=check)

    def freeze(self, node):
        """Suspend all processes of a node. Its kernel still acknowledges packets."""
        self._require_node(node)
        self.call("docker", "pause", node)

    def thaw(self, node):
        """Resume a node, if it is frozen."""
        self._require_node(node)
        paused = self.call("docker", "inspect", "--format", "{{.State.Paused}}", node)
        if paused.stdout.strip() == "true":
            self.call("docker", "unpause", node)

    def drain(self, node, seconds=300):
        """Cordon a node, and wait until its pods are evicted."""
        self._require_node(node)
        flags = ("--ignore-daemonsets", "--delete-emptydir-data", f"--timeout={seconds}s")
        self.call("kubectl", "--context", f"kind-{self.name}", "drain", node, *flags)

    def uncordon(self, node):
        self._require_node(node)
        self.call("kubectl", "--context", f"kind-{self.name}", "uncordon", node)

    def _require_node(self, node):
        nodes = self.nodes()
        if node not in nodes:
            raise ClusterError(f"{node!r} is not a node of the cluster {self.name}: {nodes}")

    def call(self, *command, check=True):
        """Run a program with the cluster's kubeconfig, capturing its output."""
        words = list(map(str, command))
        process = subprocess.run(
            words,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if check and process.returncode:
            raise ClusterError(
                f"`{' '.join(words)}` failed with status {process.returncode}: "
                f"{process.stderr.strip()[-4000:]}"
            )
        return process


def add_cluster_option(parser):
    """Add ``--cluster``, whose value is the ``existing`` argument of ``private_cluster``."""
    parser.add_argument(
        "--cluster",
        metavar="NAME",
        help="Use and keep this disposable kind cluster, set up by kind.sh (default: create one).",
    )


@contextmanager
def private_cluster(purpose, *, workers=0, config=None, existing=None):
    """Create a cluster under a unique name, and delete it on exit or on a stop signal.

    Must be called from the main thread. The user's kubeconfig is neither read nor written.

    Args:
        purpose: A word for the cluster's name.
        workers: The number of nodes besides the control plane.
        config: A YAML file with further top-level fields of kind's configuration.
        existing: The name of a kind cluster to use instead, which already has Knative, MinIO and
            at least that many workers. It receives the current images, and is not deleted.
    """
    missing = [program for program in PROGRAMS if not shutil.which(program)]
    if missing:
        raise ClusterError(f"Not on PATH: {', '.join(missing)}. See contributing/testing.md.")
    with _signals_handled_by(_exit_on_signal), ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradsharding-kind-"))
        name = existing or f"gs-{purpose}-{uuid.uuid4().hex[:8]}"
        cluster = PrivateCluster(name, os.environ | {"KUBECONFIG": f"{folder}/kubeconfig"})
        # For an existing cluster, create_cluster only writes the kubeconfig.
        steps = ["build_images", "create_cluster", "load_images"]
        if existing:
            _check_existing(cluster, workers)
        else:
            print(f"Creating the kind cluster {name}", file=sys.stderr, flush=True)
            stack.callback(_delete, cluster)
            steps += ["install_knative", "install_minio"]
        cluster.environment |= cluster.set_up(
            *steps, E2E_KIND_WORKERS=str(workers), E2E_KIND_CONFIG=str(config or "")
        )
        yield cluster


def _check_existing(cluster, workers):
    if not cluster.nodes():
        raise ClusterError(f"There is no kind cluster {cluster.name!r}: see `kind get clusters`.")
    found = len(cluster.workers())
    if found < workers:
        raise ClusterError(
            f"The cluster {cluster.name} has {found} workers, and this run needs {workers}: "
            f"create one with E2E_KIND_WORKERS={workers}, or omit --cluster."
        )


def _delete(cluster):
    """Call kind directly, because kind.sh's first message fails once the terminal is closed."""
    with _signals_handled_by(signal.SIG_IGN):  # a second Ctrl-C must not interrupt the removal
        cluster.call("kind", "delete", "cluster", "--name", cluster.name)


def _run_in_group(command, environment, output=None):
    """Run a command in a process group that ends with it, so that nothing outlives the cluster."""
    with ExitStack() as stack:
        with _signals_deferred():  # an exception inside Popen would lose the process
            process = subprocess.Popen(
                list(map(str, command)),
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                start_new_session=True,
            )
            stack.callback(_stop_group, process)
        _wait_without_reaping(process, float("inf"))
    return process.returncode


def _stop_group(process):
    try:
        os.killpg(process.pid, signal.SIGINT)
        _wait_without_reaping(process, CLEANUP_SECONDS)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextmanager
def _signals_deferred():
    received = []
    with _signals_handled_by(lambda number, _frame: received.append(number)):
        yield
    for number in received:
        signal.raise_signal(number)


@contextmanager
def _signals_handled_by(handler):
    with ExitStack() as stack:
        for number in STOP_SIGNALS:
            previous = signal.signal(number, handler)
            stack.callback(signal.signal, number, previous)
        yield


def _wait_without_reaping(process, seconds):
    """An unreaped leader keeps the group's ID from being reused."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG):
            return
        time.sleep(0.1)


def _exit_on_signal(number, _frame):
    raise SystemExit(128 + number)
