"""Run the AWS benchmark against AWS's Lambda emulator, and check its estimate and cleanup.

The emulator tests need aws-lambda-rie (LAMBDA_RIE or PATH) and permission to create memory cgroups.
"""

import asyncio
import base64
import hashlib
import io
import json
import os
import signal
from types import SimpleNamespace

import boto3
import pytest
from analysis.memory import CAPS, smallest_cap
from aws.account import Account, AwsConfig
from aws.backend import BilledPlatform
from aws.estimate import expected, starting_memory
from aws.main import main, systems
from aws.policies import USER
from baselines.models.systems import levels, predict
from baselines.systems import Tree
from harness import layouts
from harness.results import MEMORY_CAP, RESULTS, ResultFile
from harness.updates import Workload
from support.lambda_account import LambdaAccount
from support.lambda_platform import FUNCTION, TASK, fake  # noqa: F401 - a fixture
from support.round_kit import spec

from gradsharding._coordinator.execution.dispatcher import Dispatcher
from gradsharding._coordinator.execution.retries import Limits
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.planner import plan_before_updates
from gradsharding._coordinator.platforms.aws_lambda.package import (
    Package,
    Target,
    reducer_files,
    write_zip,
)

emulated = [
    pytest.mark.cluster,
    pytest.mark.timeout(300),
    pytest.mark.xdist_group("seaweedfs"),
]

SYSTEMS = [
    "ours M=4", "paper M=4", "tree published", "tree full", "tree streamed", "lifl published",
    "lifl full", "lifl streamed",
]  # fmt: skip


def package(directory, target):
    """Package only the reducer, because the emulated runtime has this environment's NumPy."""
    path = directory / "package.zip"
    write_zip(path, reducer_files())
    digest = base64.b64encode(hashlib.sha256(path.read_bytes()).digest()).decode()
    return Package(path, path.stat().st_size, digest, target, ())


@pytest.fixture
def account(seaweedfs, tmp_path, monkeypatch):
    """Return a function that starts an emulated account backed by SeaweedFS."""
    keys = {
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
        "AWS_REGION": seaweedfs.region,
        "AWS_DEFAULT_REGION": seaweedfs.region,
        "AWS_ENDPOINT_URL_S3": seaweedfs.endpoint,
    }
    started = []

    def start(script=None):
        made = LambdaAccount(tmp_path / "account", keys, script)
        started.append(made)
        for name, value in keys.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", made.url)
        monkeypatch.setenv("AWS_ENDPOINT_URL_CLOUDWATCH_LOGS", made.url)
        return made

    yield start
    for made in started:
        made.__exit__()


def run(tmp_path, *more):
    out = tmp_path / "results" / "real.json"
    status = main(
        ["--role", "arn:aws:iam::123456789012:role/bench", "--model", "small", "--clients", "5",
         "--yes", "--out", str(out), *more],
        package,
    )  # fmt: skip
    document = json.loads(out.read_text()) if out.exists() else None
    return status, document, out.with_suffix(".md")


def buckets():
    found = boto3.client("s3").list_buckets()["Buckets"]
    return [b["Name"] for b in found if b["Name"].startswith("gradsharding-bench-")]


class TestOnEmulator:
    pytestmark = emulated

    @pytest.mark.soak
    def test_all_systems_run_and_clean_up(self, account, tmp_path, capsys):
        account = account()
        status, document, table = run(tmp_path, "--repeats", "2", "--from-memory", "128")
        assert status == 0
        finished = [row for row in document["rows"] if not row["oom"]]
        assert [row["system"] for row in finished] == SYSTEMS * 2, "systems alternate"
        for row in finished:
            assert row["billed_ms"]
            assert all(ms > 0 for ms in row["billed_ms"])
            assert row["peak_bytes"] > 20_000_000
            assert row["usd"] > 0
            assert row["error"] is None if row["repeat"] else row["error"] < 1e-6
        by_name = {row["system"]: row for row in finished}
        assert len(by_name["ours M=4"]["billed_ms"]) == 4
        assert (by_name["paper M=4"]["gets"], by_name["paper M=4"]["puts"]) == (20, 4)
        # Five clients: two leaves and a root; three levels of three, two and one.
        assert (by_name["tree published"]["gets"], by_name["tree published"]["puts"]) == (7, 3)
        assert [len(by_name[f"lifl {v}"]["billed_ms"]) for v in ("published", "full")] == [6, 6]
        died = {row["system"] for row in document["rows"] if row["oom"]}
        assert "tree published" in died, "three whole objects exceed 128 MB"
        assert died.isdisjoint({"ours M=4", "tree streamed"})

        text = table.read_text()
        assert text in capsys.readouterr().out
        assert all(f"| {name} |" in text for name in SYSTEMS)
        handlers = {request["Handler"] for request in account.made.values()}
        assert handlers == {"paper.handler", "gradsharding_reducer.entrypoints.aws_lambda.handler"}
        assert account.functions == []
        assert sorted(account.removed) == sorted(account.made)
        assert account.log_groups_removed == [f"/aws/lambda/{name}" for name in account.removed]
        assert buckets() == []

    def test_interrupted_run_cleans_up(self, account, tmp_path, capsys):
        account = account(
            lambda number: os.kill(os.getpid(), signal.SIGINT) if number == 6 else None
        )
        status, document, _ = run(tmp_path, "--only", "paper", "--only", "tree published")
        assert status == 130
        assert [row["system"] for row in document["rows"]] == ["paper M=4"]
        assert len(account.removed) == 2
        assert account.functions == []
        assert buckets() == []
        assert "interrupted" in capsys.readouterr().err

    def test_remove_deletes_only_the_named_run(self, account, tmp_path):
        account = account()
        where = AwsConfig(os.environ["AWS_REGION"])
        killed = Account("0badcafe", where, "arn:role", Target(), package).__enter__()
        killed.function("tree full", 128, "paper.handler")
        other = Account("0badcafe2", where, "arn:role", Target(), package).__enter__()
        other_function = other.function("tree full", 128, "paper.handler")
        killed.bucket().put("work/update", b"x")
        killed.bucket().create_upload("out/half")
        assert main(["--remove", "0badcafe"]) == 0
        assert main(["--remove", "0badcafe"]) == 0, "removal is idempotent"
        assert account.functions == [other_function]
        assert buckets() == [other.bucket_name]
        other.__exit__()
        assert buckets() == []

    def test_failed_cleanup_is_reported(self, account, tmp_path, capsys):
        account = account()
        account.keeps_functions = True
        status, _, _ = run(tmp_path, "--only", "paper", "--repeats", "1")
        assert status == 1
        message = capsys.readouterr().err
        assert f"function {account.functions[0]}: AccessDeniedException" in message
        assert buckets() == []


@pytest.mark.usefixtures("fake")
def test_invocation_that_the_dispatcher_sends_is_billed():
    platform = BilledPlatform(SimpleNamespace(config=AwsConfig("eu-west-1")), "gradsharding-test")
    plan = plan_before_updates(spec(), TensorLayout.of([("weight", "F32", (4,))]), None, 2)

    async def invoke_shard():
        limits = Limits(memory_mib=256, timeout_seconds=60, backoff_limit=1, max_concurrency=1)
        dispatcher = Dispatcher(platform, lambda _plan: FUNCTION, lambda *_: TASK, limits)
        dispatcher.want(plan, "digest", {0: plan.shard_parts(0)}, plan.sizing, ends=0)
        await dispatcher.changed.wait()
        await platform.release()
        return dispatcher.snapshot().attempts

    assert [attempt.outcome for attempt in asyncio.run(invoke_shard())] == ["Done"]
    assert len(platform.costs) == 1


@pytest.fixture
def offline(monkeypatch):
    """Configure dummy credentials and endpoints at which any request fails."""
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"):
        monkeypatch.setenv(f"AWS_{name}", "x")
    monkeypatch.setenv("AWS_REGION", "eu-central-1")
    for service in ("S3", "LAMBDA", "CLOUDWATCH_LOGS"):
        monkeypatch.setenv(f"AWS_ENDPOINT_URL_{service}", "http://127.0.0.1:1")


def test_declining_the_estimate_creates_nothing(offline, monkeypatch, capsys, tmp_path):
    monkeypatch.setattr("sys.stdin", io.StringIO("\n"))
    out = tmp_path / "real.json"
    assert main(["--role", "arn:role", "--out", str(out)], None) == 0
    message = capsys.readouterr().out
    assert "$0.04" in message
    assert message.index("$0.04") < message.index("[y/N]")
    assert not out.exists()


def test_missing_role_points_to_policies(offline, capsys):
    with pytest.raises(SystemExit, match="--policies"):
        main([])
    assert main(["--policies"]) == 0
    message = capsys.readouterr().out
    assert "lambda.amazonaws.com" in message
    assert "s3:PutObject" in message


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (["--clients", "0"], "1000, got 0"),
        (["--from-memory", "200"], "invalid choice: '200'"),
    ],
)
def test_invalid_option_is_rejected(arguments, expected_text, capsys):
    with pytest.raises(SystemExit):
        main(arguments)
    assert expected_text in capsys.readouterr().err


def test_unknown_system_is_rejected(offline):
    with pytest.raises(SystemExit, match="ours M=4, paper M=4, tree published"):
        main(["--only", "server"])


def test_starting_memory_is_near_measured_cap():
    """Allow one cap more than measured locally, because Lambda's runtime needs extra memory."""
    results = ResultFile(RESULTS, restart=False)
    assert any(trial.experiment == MEMORY_CAP for trial in results.trials)
    for work in (Workload(layouts.resnet18(), 20), Workload(layouts.vgg16(), 4)):
        for system in systems(4, []):
            cap = smallest_cap(results, work, system)
            if cap is None and system.name.startswith("lifl"):
                # This variant was not run, but its functions are those of λ-FL.
                variant = system.name.removeprefix("lifl ")
                cap = smallest_cap(results, work, Tree("tree", variant))
            measured = CAPS.index(cap)
            assert CAPS.index(starting_memory(system, work)) - measured in (0, 1), system.name


def test_baseline_estimates_match_paper_model():
    work = Workload(layouts.vgg16(), 20)
    for name, paper_name, shards in (
        ("paper M=4", "GradsSharding (paper)", 4),
        ("tree published", "λ-FL tree", 1),
        ("lifl published", "LIFL", 1),
    ):
        (system,) = systems(4, [name])
        one = expected(system, work, 2048, "x86_64")
        model = predict(levels(paper_name, work.layout.size, shards), 2048)
        assert (one.seconds, one.calls) == (model.wall, model.calls)
        assert one.usd == pytest.approx(model.usd)


def test_user_policy_covers_all_requests():
    actions = {a.partition(":")[2] for s in json.loads(USER)["Statement"] for a in s["Action"]}
    assert {
        "CreateFunction", "DeleteFunction", "GetFunctionConfiguration", "InvokeFunction",
        "ListFunctions", "DeleteLogGroup", "CreateBucket", "DeleteBucket", "PassRole",
        "ListBucket", "ListBucketMultipartUploads", "AbortMultipartUpload", "DeleteObject",
    } <= actions  # fmt: skip
