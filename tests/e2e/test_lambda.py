"""Operator rounds with ``platform: Lambda``, on AWS's emulator (tests/support/lambda_front.py).

Needs aws-lambda-rie (LAMBDA_RIE or PATH) and permission to create memory cgroups.
"""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from support.e2e.waiting import wait_for
from support.lambda_front import LambdaFront
from support.strict_s3 import AWS, StrictS3

from gradsharding._coordinator.platforms.aws_lambda.package import reducer_files

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.xdist_group("lambda")]

CLIENTS, MIB, SHARDS, MEMORY_MIB, TIMEOUT = 4, 20, 4, 256, 120
"""20 MiB make four parts; the function's memory and timeout match the round's."""


@pytest.fixture(scope="session")
def task_root(tmp_path_factory):
    """The reducer's files with this environment's numpy, since the cluster may reach no registry.

    tests/unit/coordinator/platforms/aws_lambda tests the real package.
    """
    root = tmp_path_factory.mktemp("task")
    for name, body in reducer_files().items():
        file = root / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(body)
    site = Path(find_spec("numpy").origin).parents[1]
    for found in (site / "numpy", *site.glob("numpy.libs")):
        (root / found.name).symlink_to(found)
    return root


@pytest.fixture
def federation(store, proxy_of_session):
    """A federation whose rounds reach the store through the rules of AWS S3."""
    host = urlsplit(proxy_of_session.endpoint).hostname  # pods reach it, and operators allow it
    with StrictS3(store.endpoint, AWS, host=host) as strict:
        made = store.federation(via=strict.endpoint)
        yield made
        made.remove()


@pytest.fixture
def front(task_root, federation, tmp_path):
    origins = [federation.endpoint]
    with LambdaFront(
        task_root, tmp_path, memory_mb=MEMORY_MIB, timeout=TIMEOUT, origins=origins
    ) as made:
        yield made


@pytest.fixture(autouse=True)
def operator(front, operators, tmp_path, monkeypatch):
    """An operator that invokes the emulator, with AWS credentials from a profile."""
    profile = tmp_path / "credentials"
    profile.write_text("[default]\naws_access_key_id = lambda\naws_secret_access_key = lambda\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(profile))
    monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", front.url)
    return operators()


def on_lambda(federation, name, function, **changes):
    changes = {"function_memoryMiB": MEMORY_MIB, "function_platform": "Lambda"} | changes
    return federation.manifest(
        name, f"{name}.safetensors", function_lambda={"functionName": function}, **changes
    )


def test_lambda_matches_knative_and_local_results(rough_namespace, federation, front, tmp_path):
    federation.upload(CLIENTS, MIB)
    functions = {service["metadata"]["name"] for service in rough_namespace.services()}
    document = on_lambda(federation, "on-lambda", front.name)
    rough_namespace.apply(document)
    status = rough_namespace.success_of("on-lambda", 200)["status"]
    # No Service is created; those of earlier tests may be garbage collected.
    assert {service["metadata"]["name"] for service in rough_namespace.services()} <= functions
    assert status["shards"] | {"total": SHARDS, "succeeded": SHARDS} == status["shards"]
    assert front.most_at_once > 1
    attempts = federation.document("on-lambda.safetensors")["attempts"]
    assert {a["shard"] for a in attempts if a["outcome"] == "Done"} == set(range(SHARDS))
    for attempt in attempts:
        if attempt["outcome"] == "Superseded":  # on a busy machine; it reports no memory cap
            continue
        assert (attempt["platform"], attempt["memory_cap"]) == (
            "lambda",
            f"Lambda, {MEMORY_MIB} MB",
        )
        assert attempt["billed_ms"] > 0
        assert attempt["request_id"]
    assert federation.document("on-lambda.safetensors")["kernels"] in ("avx2", "neon")
    wait_for("nothing is left", lambda: federation.is_clean("on-lambda.safetensors"))

    on_knative = federation.manifest(
        "on-knative", "on-knative.safetensors", function_memoryMiB=MEMORY_MIB
    )
    rough_namespace.apply(on_knative)
    file = tmp_path / "round.yaml"
    file.write_text(json.dumps(document))
    command = [
        sys.executable,
        "-c",
        "import sys; from gradsharding.cli import main; sys.exit(main())",
        "run",
    ]
    subprocess.run(
        [*command, file, "--no-wait", "--output-key", "local.safetensors"], check=True, timeout=120
    )
    rough_namespace.success_of("on-knative", 200)
    result = federation.result("on-lambda.safetensors")
    assert result == federation.expected()
    assert result == federation.result("local.safetensors")
    assert result == federation.result("on-knative.safetensors")


def test_disallowed_function_is_reported(rough_namespace, federation, front):
    federation.upload(2, 1)
    rough_namespace.apply(on_lambda(federation, "not-allowed", "payroll"))
    rough_namespace.end_of("not-allowed")
    state, reason, message = rough_namespace.condition("not-allowed")
    assert (state, reason) == ("False", "FunctionNotAllowed")
    for named in (
        "spec.function.lambda.functionName payroll",
        "(gradsharding-*)",
        "GRADSHARDING_LAMBDA_FUNCTIONS",
    ):
        assert named in message
    wait_for("the event", lambda: rough_namespace.events("FunctionNotAllowed"))
    assert front.calls == 0
    assert federation.keys() == []
    rough_namespace.delete("not-allowed")


@pytest.mark.parametrize(
    ("field", "wanted", "numbers"),
    [
        ("memoryMiB", 2 * MEMORY_MIB, f"{MEMORY_MIB} MB"),
        pytest.param("timeoutSeconds", 2 * TIMEOUT, f"{TIMEOUT} s", marks=pytest.mark.soak),
    ],
)
def test_undersized_function_is_reported(
    field, wanted, numbers, rough_namespace, federation, front
):
    federation.upload(2, 1)
    name = f"too-small-{field.lower()}"
    rough_namespace.apply(on_lambda(federation, name, front.name, **{f"function_{field}": wanted}))
    round_ = rough_namespace.end_of(name)
    state, reason, message = rough_namespace.condition(name)
    assert (state, reason) == ("False", "FunctionTooSmall")
    assert numbers in message
    assert f"spec.function.{field}" in message
    assert str(wanted) in message
    assert f"update-function-configuration --function-name {front.name}" in message
    assert front.calls == 0
    output = f"{name}.safetensors"
    assert federation.leftovers(output) == [
        f"{output}.round/{round_['metadata']['uid']}/1/outcome.json"
    ]
