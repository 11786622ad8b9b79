"""Run GradsSharding, the paper's baseline, λ-FL and LIFL on AWS Lambda in your own account.

The script prints a cost estimate and asks for confirmation. It then creates a bucket and one function per system,
uploads random updates, runs the rounds and deletes everything, also after Ctrl-C. Billed time comes from Lambda's
REPORT lines, and each function reports its own peak memory.

Before the first run:
  1. Run pip install -e '.[lambda,dev]' and configure credentials for boto3, for example with AWS_PROFILE.
  2. Create a role for the functions. --policies prints the policies for the role and for you.
  3. Run python -m benchmarks lambda_real --role ARN.

A function that runs out of memory is billed until it dies, and the system continues with the next memory size. Each
system's first round has cold starts; later rounds may be warm. If a run is killed before its cleanup, pass the run ID
that it printed to --remove.
"""

from __future__ import annotations

import argparse
import os
import secrets
import signal
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import boto3
from analysis.memory import CAPS
from aws.account import Account, AwsConfig, remove
from aws.backend import OnLambda
from aws.estimate import bill, starting_memory
from aws.policies import POLICIES
from aws.report import Results, Row, estimate, table
from baselines.catalog import SHARDS
from baselines.ours import GradsSharding
from baselines.systems import Paper, Tree
from botocore.exceptions import BotoCoreError, ClientError
from harness import layouts
from harness.backend import gb_seconds
from harness.functions import FunctionError
from harness.results import DIRECTORY
from harness.updates import Workload, read_flat

from gradsharding._coordinator.platforms.aws_lambda.package import (
    DEFAULT_PYTHON,
    PYTHONS,
    Package,
    Target,
    build,
)
from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES, function_usd
from gradsharding.errors import DeployFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    Build = Callable[[Path, Target], Package]

RESULTS = DIRECTORY / "lambda_real.json"
MODELS = {
    "resnet18": layouts.resnet18,
    "vgg16": layouts.vgg16,
    "small": lambda: layouts.small(6_000_000),
}
EXAMPLES = """examples:
  python -m benchmarks lambda_real --role arn:aws:iam::123456789012:role/gradsharding-bench
  python -m benchmarks lambda_real --role ARN --model vgg16 --clients 4 --repeats 1
  python -m benchmarks lambda_real --role ARN --only ours --only 'tree published' --yes
"""


def systems(shards: int, only: Sequence[str]) -> list[OnLambda]:
    """Return the serverless systems, restricted to the name prefixes in ``only`` if there are any."""
    every = [
        GradsSharding(shards),
        Paper(shards),
        *(Tree(k, v) for k in ("tree", "lifl") for v in ("published", "full", "streamed")),
    ]
    chosen = [s for s in every if not only or any(s.name.startswith(name) for name in only)]
    if not chosen:
        raise SystemExit(
            f"--only matches no system. Choose from: {', '.join(s.name for s in every)}"
        )
    return [OnLambda(system) for system in chosen]


def main(arguments: Sequence[str] | None = None, package: Build = build) -> int:
    """Estimate, confirm, measure and clean up."""
    options = _options(arguments)
    if options.policies:
        print(POLICIES, end="")
        return 0
    try:
        if options.remove:
            return 1 if remove(_config(options), options.remove) else 0
        return _estimate_and_run(options, package)
    except KeyboardInterrupt:
        sys.stderr.write("interrupted; the completed rounds were saved\n")
        return 130
    except ClientError as error:
        details = error.response["Error"]
        sys.stderr.write(
            f"AWS rejected {error.operation_name}: {details['Code']}: {details.get('Message', '')}\n"
            "--policies prints the permissions that your user and the role need.\n"
        )
    except (BotoCoreError, DeployFailed, FunctionError) as error:
        sys.stderr.write(f"{error}\n")
    return 1


def _estimate_and_run(options: argparse.Namespace, package: Build) -> int:
    work = Workload(MODELS[options.model](), options.clients)
    chosen = systems(options.shards, options.only)
    expected = bill(chosen, work, options.repeats, options.arch, options.from_memory)
    print(estimate(work, expected))
    config = _config(options)
    if config.session().get_credentials() is None:
        raise SystemExit("No AWS credentials found. Set AWS_PROFILE or pass --profile.")
    if not options.role:
        raise SystemExit(
            "Pass --role ARN to run the benchmark. --policies prints the permissions that the role needs."
        )
    if not options.yes and input("Run it? [y/N] ").strip().lower() not in ("y", "yes"):
        print("cancelled; no resources were created")
        return 0
    run = secrets.token_hex(4)
    about = {
        "run": run,
        "work": work.name,
        "region": config.region,
        "arch": options.arch,
        "python": options.python,
        "prices": PRICES.date,
        "estimated_usd": expected.usd,
    }
    results = Results(options.out, about)
    target = Target(options.python, options.arch)
    sys.stderr.write(f"run {run}: if it is killed, --remove {run} deletes its resources\n")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with Account(run, config, options.role, target, package) as account:
            _measure(account, work, chosen, options, results)
    finally:
        if results.rows:
            text = table(results)
            options.out.with_suffix(".md").write_text(text, encoding="utf-8")
            print(text, end="")
    return 1 if account.left else 0


def _measure(
    account: Account,
    work: Workload,
    chosen: Sequence[OnLambda],
    options: argparse.Namespace,
    results: Results,
) -> None:
    sys.stderr.write("uploading the updates\n")
    bucket = account.bucket()
    work.upload_updates(bucket)
    work.upload_whole(bucket)
    for shards in {s.system.shards for s in chosen if isinstance(s.system, Paper)}:
        work.upload_shards(bucket, shards)
    minimum = {s.name: options.from_memory or starting_memory(s, work) for s in chosen}
    for repeat in range(options.repeats):
        for system in chosen:
            for memory_mib in [cap for cap in CAPS if cap >= minimum[system.name]]:
                row = _round(account, work, system, memory_mib, repeat, options.arch)
                results.add(row)
                sys.stderr.write(f"{system.name} in {memory_mib} MB: {_status(row)}\n")
                minimum[system.name] = memory_mib
                if not row.oom:
                    break


def _round(
    account: Account, work: Workload, system: OnLambda, memory_mib: int, repeat: int, arch: Any
) -> Row:
    """Run one round. The first repetition is checked against the reference."""
    account.function(system.name, memory_mib, system.handler)
    started = time.monotonic()
    outcome, requests = system.run(account, work, memory_mib)
    seconds = time.monotonic() - started
    error = None
    if not outcome.oom and repeat == 0:
        error = work.error([read_flat([account.body(key)]) for key in outcome.outputs])
    bucket = account.bucket()
    bucket.delete([info.key for info in bucket.list("out/")])
    billed = gb_seconds(outcome.calls, memory_mib)
    return Row(
        system.name,
        memory_mib,
        repeat,
        outcome.oom,
        seconds,
        [round(call.seconds * 1e3) for call in outcome.calls],
        billed,
        max((call.peak_bytes for call in outcome.calls), default=0),
        *requests,
        function_usd(billed, len(outcome.calls), arch)
        + requests.gets * PRICES.get
        + requests.puts * PRICES.put,
        error,
    )


def _status(row: Row) -> str:
    if row.oom:
        return "out of memory"
    return f"{sum(row.billed_ms) / 1e3:.2f} s billed, ${row.usd:.6f}"


def _config(options: argparse.Namespace) -> AwsConfig:
    region = options.region or os.environ.get("AWS_REGION")
    region = region or boto3.Session(profile_name=options.profile).region_name
    if not region:
        raise SystemExit("No AWS region is configured. Pass --region or set AWS_REGION.")
    return AwsConfig(region, options.profile)


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--role", metavar="ARN", help="execution role of the functions")
    add("--region", help="AWS region (default: AWS_REGION or the profile's)")
    add("--profile", metavar="NAME", help="AWS profile (default: boto3's credential chain)")
    add("--model", choices=MODELS, default="resnet18", help="model (default: resnet18, 43 MiB)")
    add(
        "--clients",
        type=_count(1, 1000),
        default=20,
        metavar="N",
        help="number of updates (default: 20)",
    )
    add(
        "--shards",
        type=_count(1, 100),
        default=SHARDS,
        metavar="M",
        help=f"shards of GradsSharding and the paper's baseline (default: {SHARDS})",
    )
    add("--repeats", type=_count(1, 100), default=3, metavar="K", help="repetitions (default: 3)")
    add(
        "--only",
        action="append",
        default=[],
        metavar="NAME",
        help="system name or prefix; repeatable",
    )
    add(
        "--arch",
        choices=("x86_64", "arm64"),
        default="x86_64",
        help="architecture (default: x86_64)",
    )
    add(
        "--python",
        choices=PYTHONS,
        default=DEFAULT_PYTHON,
        help=f"Python runtime (default: {DEFAULT_PYTHON})",
    )
    add(
        "--from-memory",
        type=int,
        choices=CAPS,
        metavar="MB",
        help="first memory size to try (default: predicted for each system)",
    )
    add(
        "--out",
        type=Path,
        default=RESULTS,
        metavar="FILE",
        help=f"result file (default: {RESULTS.name})",
    )
    add("--yes", action="store_true", help="skip the confirmation")
    add("--remove", metavar="RUN", help="only delete the resources of a killed run")
    add("--policies", action="store_true", help="print the required IAM policies")
    return parser.parse_args(arguments)


def _count(minimum: int, maximum: int) -> Callable[[str], int]:
    def count(text: str) -> int:
        if not text.isdigit() or not minimum <= int(text) <= maximum:
            raise argparse.ArgumentTypeError(
                f"expected an integer from {minimum} to {maximum}, got {text}"
            )
        return int(text)

    return count
