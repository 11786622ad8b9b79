"""Which commands .ci/run starts for each choice of stages, with a stub in place of each program."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.doc_pages import ROOT

HERE = Path(__file__).parent
# Edit these files when you change the commands of a stage.
DEFAULT_COMMANDS = HERE / "ci_commands.txt"
FULL_COMMANDS = HERE / "ci_commands_full.txt"
REAL = ("bash", "dirname", "mktemp", "rm", "touch", "mkdir", "ln", "cat", "tee", "grep", "tail")
SILENT = ("sed", "tar")  # they run beside another command, so their order would vary
STUBBED = ("make", "apt-get", "dpkg-deb", "micromamba", "git", "env", "renice")
KIND_TOOLS = ("docker", "kind", "kubectl", "helm")
ON_KIND = "make kind e2e-kind E2E_KIND_CLUSTER=gradsharding-ci"
DELETE_KIND = "kind delete cluster --name gradsharding-ci --quiet"
PYTHONS = ("python3.14", "python3.15")
STUBBED_IN_CHECKOUT = (
    *(f".venv/bin/{name}" for name in ("python", "pip", "uv", "pytest", "gradsharding")),
    ".venv-torch/bin/python",
    "../shared/cluster/cluster",
)
ENVIRONMENTS = (
    "next",
    "docs",
    "demo",
    "flower",
    "flower-oldest",
    "jax",
    "keras",
    "keras-oldest",
    "nvflare",
    "tracking",
)
SETUP = ["tools", "environment", "kernels"]
# Bash reads this before the script. It lets each background job end before the script continues,
# so that the log has one order, and logs where the script starts a job and where it waits for it.
ONE_JOB_AT_A_TIME = """
set() {
  builtin set "$@"
  case $1 in
    -m) job_count=$((${job_count:-0} + 1)); log "job $job_count {" ;;
    +m) job_numbers[$!]=$job_count; builtin wait $! || true; log "}" ;;
  esac
}
wait() { log "wait for job ${job_numbers[$1]}"; }
log() { echo "$1" >>"$STUB_STATE/calls"; }
"""


class Checkout:
    """A copy of the script, whose PATH has no real program that could build or install."""

    def __init__(self, folder):
        self.folder = folder
        self.root = folder / "checkout"
        self.cluster_tool = folder / "shared/cluster/cluster"
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        shutil.copy(ROOT / ".python-version", self.root)
        for name in REAL:
            self._link(folder / "bin" / name, shutil.which(name))
        for name in SILENT:
            self._link(folder / "bin" / name, shutil.which("true"))
        for name in STUBBED + KIND_TOOLS + PYTHONS:
            self._link(folder / "bin" / name, HERE / "ci_stub.sh")
        for path in STUBBED_IN_CHECKOUT:
            self._link(self.root / path, HERE / "ci_stub.sh")
        for name in ENVIRONMENTS:
            (self.root / f".venv-{name}").mkdir()
        (folder / "bash_env").write_text(ONE_JOB_AT_A_TIME)

    @staticmethod
    def _link(link, target):
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(target)

    def run(self, *arguments, **variables):
        (self.folder / "calls").write_text("")
        environment = {
            "PATH": str(self.folder / "bin"),
            "CLUSTER_HOME": "/built",
            "TMPDIR": str(self.folder),
            "STUB_STATE": str(self.folder),
        }
        command = [self.root / ".ci/run", *arguments]
        return subprocess.run(
            command, env=environment | variables, capture_output=True, text=True, check=False
        )

    def run_in_order(self, *arguments):
        return self.run(*arguments, BASH_ENV=str(self.folder / "bash_env"))

    def calls(self):
        """Return the last run's commands, without what depends on the machine."""
        text = (self.folder / "calls").read_text().replace(str(self.folder), "")
        text = re.sub(r"/tmp\.\w+", "/work", text)
        text = re.sub(r"(?m)^(renice -n \d+) \d+$", r"\1", text)
        return text.replace(" dataset-fashion-mnist", "").splitlines()

    def listed(self, *arguments):
        done = self.run("--list", *arguments)
        assert done.returncode == 0, done.stderr
        return [line.split()[0] for line in done.stdout.splitlines()]


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def stages_of(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return re.findall(r"^== (\S+):", done.stdout, re.MULTILINE)


@pytest.mark.parametrize(("options", "file"), [([], DEFAULT_COMMANDS), (["--full"], FULL_COMMANDS)])
def test_whole_run_keeps_its_commands_and_their_overlap(checkout, options, file):
    assert checkout.run_in_order(*options).returncode == 0
    assert checkout.calls() == file.read_text().splitlines()


def test_list_has_the_stages_in_order_and_runs_nothing(checkout):
    listed = checkout.listed()
    assert checkout.calls() == []
    assert listed == [name for name in stages_of(checkout.run("--full")) if name != "down"]


def test_every_stage_runs_alone(checkout):
    for name in checkout.listed():
        stages = stages_of(checkout.run("--only", name))
        assert stages[-1] == name
        assert stages == checkout.listed("--only", name)
        (checkout.folder / "built").unlink(missing_ok=True)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--only workflows", ["workflows"]),
        ("--only lint,tests", [*SETUP, "tests", "lint"]),
        ("--only lint --only tests", [*SETUP, "tests", "lint"]),
        ("--only charts", [*SETUP, "build", "promtool", "charts"]),
        ("--only helm3", [*SETUP, "build", "promtool", "helm3"]),
        ("--only kind", [*SETUP, "build", "cluster", "kind"]),
        ("--from e2e", [*SETUP, "build", "cluster", "e2e", "torch"]),
        ("--from lambda", [*SETUP, "build", "lambda", "frameworks", "benchmarks"]),
    ],
)
def test_selection_runs_its_stages_and_what_they_need(checkout, options, expected):
    assert stages_of(checkout.run(*options.split())) == expected


def test_resumed_full_run_continues_to_the_last_stage(checkout):
    every_stage = checkout.listed()
    remaining = every_stage[every_stage.index("e2e") :]
    assert checkout.listed("--full", "--from", "e2e")[-len(remaining) :] == remaining


def test_only_selected_background_jobs_start(checkout):
    checkout.run("--only", "lint")
    assert "make lint" in checkout.calls()
    assert {"make docs", "make training", "cluster build"}.isdisjoint(checkout.calls())


def test_failed_background_job_fails_its_stage(checkout):
    done = checkout.run("--only", "lint", STUB_FAIL="make lint")
    assert done.returncode == 1
    assert "FAILED: lint" in done.stdout


def test_selection_installs_the_frameworks_of_stages_that_it_leaves_out(checkout):
    checkout.run("--only", "e2e-flower")
    installed = {file.parent.name for file in checkout.root.glob(".venv-*/ready")}
    assert installed == {".venv-torch", ".venv-flower"}


@pytest.mark.parametrize(("name", "package"), [("arm64", "qemu-user"), ("gateways", "iproute2")])
def test_stage_of_full_run_gets_its_packages(checkout, name, package):
    checkout.run("--only", name)
    (install,) = [call for call in checkout.calls() if call.startswith("apt-get install")]
    assert package in install.split()


@pytest.mark.parametrize("options", ["--only tests", "--only charts", "--from demo-all"])
def test_selection_without_the_cluster_does_not_stop_it(checkout, options):
    assert checkout.run(*options.split()).returncode == 0
    assert "cluster down" not in checkout.calls()


def test_selection_that_fails_before_starting_the_cluster_does_not_stop_it(checkout):
    assert checkout.run("--only", "crd", STUB_FAIL="make kernels").returncode == 1
    assert "cluster down" not in checkout.calls()


@pytest.mark.parametrize("options", ["--only crd", "--from kind"])
@pytest.mark.parametrize("was_running", [False, True])
def test_selection_leaves_the_cluster_as_it_was(checkout, options, was_running):
    marker = checkout.folder / "up"
    if was_running:
        marker.touch()
    assert "cluster" in stages_of(checkout.run(*options.split()))
    assert marker.exists() == was_running


@pytest.mark.parametrize(("was_running", "is_cleared"), [(False, True), (True, False)])
def test_selection_clears_only_a_cluster_that_is_down(checkout, was_running, is_cleared):
    if was_running:
        (checkout.folder / "up").touch()
    assert checkout.run("--only", "crd").returncode == 0
    calls = checkout.calls()
    before_start = calls[: calls.index("cluster up")]
    assert ("cluster down" in before_start) == is_cleared


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("--only lint,tets", "'tets'"),
        ("--only lint,,tests", "''"),
        ("--from tets", "'tets'"),
        ("--only .venv-torch", "'.venv-torch'"),
        ("--only", "--only"),
        ("--from", "--from"),
        ("--only lint --from tests", "--from"),
        ("--ful", "'--ful'"),
    ],
)
def test_invalid_options_run_nothing(checkout, options, named):
    done = checkout.run(*options.split())
    assert (done.returncode, done.stdout) == (2, "")
    assert named in done.stderr.splitlines()[0]
    assert checkout.calls() == []


def test_full_run_fails_at_once_without_the_cluster_tool(checkout):
    checkout.cluster_tool.unlink()
    done = checkout.run("--full")
    assert (done.returncode, done.stdout) == (1, "")
    assert "make kind e2e-kind-all" in done.stderr


@pytest.mark.parametrize("options", ["", "--from e2e"])
def test_run_uses_kind_without_the_cluster_tool(checkout, options):
    checkout.cluster_tool.unlink()
    done = checkout.run(*options.split())
    assert "e2e-kind" in stages_of(done)
    assert "e2e, because" in done.stdout
    assert "e2e-rare" not in done.stdout
    assert ON_KIND in checkout.calls()
    assert checkout.calls()[-1] == DELETE_KIND


def test_charts_use_the_machines_helm_without_the_cluster_tool(checkout):
    checkout.cluster_tool.unlink()
    assert "charts" in stages_of(checkout.run())
    assert any(call.startswith("env HELM=helm ") for call in checkout.calls())


def test_failure_on_kind_fails_the_run_and_deletes_the_cluster(checkout):
    checkout.cluster_tool.unlink()
    done = checkout.run("--from", "e2e", STUB_FAIL=ON_KIND)
    assert done.returncode == 1
    assert "FAILED: e2e-kind" in done.stdout
    assert DELETE_KIND in checkout.calls()


@pytest.mark.parametrize("options", ["", "--from e2e"])
@pytest.mark.parametrize("program", KIND_TOOLS)
def test_run_fails_at_once_without_any_cluster(checkout, options, program):
    checkout.cluster_tool.unlink()
    (checkout.folder / "bin" / program).unlink()
    done = checkout.run(*options.split())
    assert (done.returncode, done.stdout) == (1, "")
    _, missing, advice = done.stderr.splitlines()
    assert program in missing.lower()
    assert "--no-cluster" in advice


def test_stopped_docker_counts_as_missing(checkout):
    checkout.cluster_tool.unlink()
    done = checkout.run(STUB_FAIL="docker info")
    assert (done.returncode, done.stdout) == (1, "")
    assert "Docker" in done.stderr


@pytest.mark.parametrize("options", ["--only lint", "--from torch"])
def test_selection_without_cluster_stages_needs_no_cluster(checkout, options):
    checkout.cluster_tool.unlink()
    assert "e2e-kind" not in stages_of(checkout.run(*options.split(), STUB_FAIL="docker info"))


@pytest.mark.parametrize("options", ["", "--full", "--from e2e"])
@pytest.mark.parametrize("has_tool", [False, True])
def test_no_cluster_option_skips_and_lists_the_cluster_stages(checkout, options, has_tool):
    if not has_tool:
        checkout.cluster_tool.unlink()
    done = checkout.run("--no-cluster", *options.split())
    assert "torch" in stages_of(done)
    assert "e2e, because --no-cluster" in done.stdout
    programs = {call.split()[0] for call in checkout.calls()}
    assert programs.isdisjoint({"cluster", *KIND_TOOLS})
    assert {ON_KIND, "make distributed-minio"}.isdisjoint(checkout.calls())


def test_named_cluster_stage_contradicts_the_no_cluster_option(checkout):
    done = checkout.run("--only", "crd", "--no-cluster")
    assert done.returncode == 1
    assert "--no-cluster" in done.stderr


def test_named_stage_fails_instead_of_being_skipped(checkout):
    checkout.cluster_tool.unlink()
    done = checkout.run("--only", "crd")
    assert done.returncode == 1
    assert str(checkout.cluster_tool) in done.stderr
