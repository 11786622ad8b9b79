"""The guide's stack and ``lambda deploy`` against a moto server.

docs/reference/lambda.md lists what moto cannot show.
"""

import os
import re
import shlex
import subprocess
import sys
import zipfile
from contextlib import closing
from pathlib import Path
from string import Template

import boto3
import pytest
import urllib3

from gradsharding._coordinator.platforms.aws_lambda.package import Package
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring

# Only one worker then starts the server.
pytestmark = pytest.mark.xdist_group("stack")

ROOT = Path(__file__).parents[5]
REGION = "eu-west-1"
ACCOUNT = "123456789012"
BUCKET = f"federation-{ACCOUNT}"
FUNCTION = "gradsharding-reducer"

# A process of its own, because moto's account is global and other tests use it too.
SERVER = """
import socket
import sys
from moto.server import ThreadedMotoServer

socket.getfqdn = lambda name="": name  # the reverse DNS query takes 35 s on GitHub's Macs
server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
server.start()
host, port = server.get_host_and_port()
print(f"http://{host}:{port}", flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def moto_endpoint():
    with subprocess.Popen(
        [sys.executable, "-c", SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as server:
        try:
            endpoint = server.stdout.readline().strip()
            assert endpoint.startswith("http://127.0.0.1:"), "moto did not start"
            yield endpoint
        finally:
            server.kill()


@pytest.fixture
def aws(moto_endpoint, monkeypatch):
    """Point every client at an empty account, and return a function that makes one request."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    environment = {
        "AWS_ACCESS_KEY_ID": "x",
        "AWS_SECRET_ACCESS_KEY": "x",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ENDPOINT_URL_LAMBDA": moto_endpoint,
        "AWS_REGION": REGION,
    }
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    with urllib3.PoolManager() as http:
        assert http.request("POST", f"{moto_endpoint}/moto-api/reset").status == 200
    session = boto3.Session(region_name=REGION)

    def request(service, operation, **parameters):
        with closing(session.client(service, endpoint_url=moto_endpoint)) as client:
            return getattr(client, operation)(**parameters)

    return request


def guide_command(start):
    """Return the arguments of the guide's command, with its variables filled in."""
    page = (ROOT / "docs/guides/lambda.md").read_text().replace("\\\n", "")
    (line,) = re.findall(rf"(?m)^{start} .*", page)
    line = Template(line).substitute(AWS_REGION=REGION, ACCOUNT=ACCOUNT, BUCKET=BUCKET)
    return shlex.split(line)[1:]


def option(command, name):
    return command[command.index(name) + 1]


def create_stack(aws, *overrides):
    """Create the stack with the guide's options, and return its outputs."""
    command = guide_command("aws cloudformation deploy")
    parameters = []
    for override in [option(command, "--parameter-overrides"), *overrides]:
        key, value = override.split("=")
        parameters.append({"ParameterKey": key, "ParameterValue": value})
    created = aws(
        "cloudformation",
        "create_stack",
        StackName=option(command, "--stack-name"),
        TemplateBody=(ROOT / option(command, "--template-file")).read_text(),
        Capabilities=[option(command, "--capabilities")],
        Parameters=parameters,
    )
    (stack,) = aws("cloudformation", "describe_stacks", StackName=created["StackId"])["Stacks"]
    assert stack["StackStatus"] == "CREATE_COMPLETE"
    return {output["OutputKey"]: output["OutputValue"] for output in stack["Outputs"]}


def delete_stack(aws):
    command = guide_command("aws cloudformation delete-stack")
    aws("cloudformation", "delete_stack", StackName=option(command, "--stack-name"))


def build_stub(directory, target, methods):
    """Spare the download of the real package, which moto would not run."""
    path = directory / "stub.zip"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("stub.py", "")
    return Package(path, path.stat().st_size, "digest", target, ())


def test_guide_deploys_with_the_outputs_and_its_cleanup_keeps_the_bucket(aws):
    outputs = create_stack(aws)
    deploy = guide_command("gradsharding lambda deploy")
    assert option(deploy, "--role") == outputs["RoleArn"]
    assert option(deploy, "--allow-origin") == outputs["BucketOrigin"]

    assert main(deploy, Wiring(build=build_stub)) == 0
    function = aws("lambda", "get_function_configuration", FunctionName=FUNCTION)
    assert function["Role"] == outputs["RoleArn"]
    (log_group,) = aws("logs", "describe_log_groups")["logGroups"]
    assert log_group["logGroupName"] == f"/aws/lambda/{FUNCTION}"
    assert log_group["retentionInDays"] == 7
    aws("s3", "put_object", Bucket=BUCKET, Key="model", Body=b"weights")

    assert main(guide_command("gradsharding lambda remove")) == 0
    delete_stack(aws)
    assert aws("lambda", "list_functions")["Functions"] == []
    assert aws("iam", "list_roles")["Roles"] == []
    assert aws("logs", "describe_log_groups")["logGroups"] == []
    assert aws("s3", "get_object", Bucket=BUCKET, Key="model")["Body"].read() == b"weights"


def test_deleting_the_stack_keeps_an_empty_bucket(aws):
    """S3 itself protects only a bucket with objects."""
    create_stack(aws)
    delete_stack(aws)
    assert [bucket["Name"] for bucket in aws("s3", "list_buckets")["Buckets"]] == [BUCKET]


def test_stack_uses_an_existing_bucket(aws):
    location = {"LocationConstraint": REGION}
    aws("s3", "create_bucket", Bucket=BUCKET, CreateBucketConfiguration=location)
    outputs = create_stack(aws, "CreateBucket=false")
    assert outputs["BucketOrigin"] == f"https://{BUCKET}.s3.{REGION}.amazonaws.com"


def test_outputs_name_the_policies(aws):
    outputs = create_stack(aws, "FunctionName=gradsharding-other")
    for name in ("Operator", "Store", "Deploy"):
        policy = aws("iam", "get_policy", PolicyArn=outputs[f"{name}PolicyArn"])["Policy"]
        assert policy["PolicyName"] == f"gradsharding-other-{name.lower()}"
