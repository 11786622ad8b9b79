"""``lambda deploy`` and ``lambda remove`` against moto's control plane."""

import base64
import hashlib
import json
import zipfile

import boto3
import pytest
from botocore.exceptions import ClientError
from moto import mock_aws
from support.custom_rounds import EXAMPLES

from gradsharding._coordinator.platforms.aws_lambda.deployment import (
    Change,
    DeployTiming,
    FunctionConfig,
    LambdaFunctions,
)
from gradsharding._coordinator.platforms.aws_lambda.package import HANDLER, Package, Target
from gradsharding._coordinator.platforms.aws_lambda.readiness import recorded_methods
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring
from gradsharding.errors import DeployFailed

# Only one worker then loads moto's backends.
pytestmark = pytest.mark.xdist_group("deployment")

NAME = "gradsharding-test"
ORIGIN = "https://federation.s3.eu-west-1.amazonaws.com"


def package(directory, content="1", target=None):
    path = directory / f"{content}.zip"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(zipfile.ZipInfo("a.py"), content)
    digest = base64.b64encode(hashlib.sha256(path.read_bytes()).digest()).decode()
    return Package(path, path.stat().st_size, digest, target or Target(), ("numpy==2",))


@pytest.fixture
def aws(monkeypatch):
    for name, value in (
        ("ACCESS_KEY_ID", "x"),
        ("SECRET_ACCESS_KEY", "x"),
        ("REGION", "eu-west-1"),
    ):
        monkeypatch.setenv(f"AWS_{name}", value)
    with mock_aws():
        yield boto3.client("lambda", region_name="eu-west-1")


@pytest.fixture
def role(aws):
    trust = {
        "Version": "2012-10-17",
        "Statement": [
            {
                "Effect": "Allow",
                "Principal": {"Service": "lambda.amazonaws.com"},
                "Action": "sts:AssumeRole",
            }
        ],
    }
    iam = boto3.client("iam", region_name="eu-west-1")
    return iam.create_role(RoleName="reducer", AssumeRolePolicyDocument=json.dumps(trust))["Role"][
        "Arn"
    ]


@pytest.fixture
def functions(aws):
    return LambdaFunctions(aws, sleep=lambda seconds: None)


@pytest.fixture
def deployed(functions, role, tmp_path):
    return functions.deploy(
        FunctionConfig(NAME, role=role, allow_origins=(ORIGIN,)), package(tmp_path)
    )


def configuration(aws):
    return aws.get_function_configuration(FunctionName=NAME)


def test_creates_function_with_defaults(aws, role, deployed):
    assert deployed.created
    assert deployed.changes == ()
    found = configuration(aws)
    assert found["FunctionArn"] == deployed.arn
    assert (found["MemorySize"], found["Timeout"], found["Runtime"]) == (256, 900, "python3.14")
    assert (found["Handler"], found["Role"], found["Architectures"]) == (HANDLER, role, ["x86_64"])
    assert found["Environment"]["Variables"] == {"GRADSHARDING_ALLOWED_ORIGINS": f"{ORIGIN}:443"}


def test_deploy_is_idempotent(aws, functions, role, deployed, tmp_path, monkeypatch):
    before = configuration(aws)
    for call in (
        "update_function_code",
        "update_function_configuration",
        "put_function_concurrency",
    ):
        monkeypatch.setattr(aws, call, lambda **_: pytest.fail("nothing was to be changed"))
    again = functions.deploy(FunctionConfig(NAME, 256, 900, role, (ORIGIN,)), package(tmp_path))
    assert not again.created
    assert again.changes == ()
    assert configuration(aws)["LastModified"] == before["LastModified"]


def test_update_reports_changes_and_keeps_other_settings(aws, functions, role, deployed, tmp_path):
    aws.update_function_configuration(
        FunctionName=NAME,
        Environment={"Variables": {"MINE": "1", "GRADSHARDING_ALLOWED_ORIGINS": f"{ORIGIN}:443"}},
    )
    old, new = package(tmp_path), package(tmp_path, "2")
    done = functions.deploy(FunctionConfig(NAME, memory_mb=512, reserved_concurrency=8), new)
    assert set(done.changes) == {
        Change("code", old.code_sha256, new.code_sha256),
        Change("memory MB", "256", "512"),
        Change("reserved concurrency", "", "8"),
    }
    found = configuration(aws)
    assert (found["MemorySize"], found["Timeout"], found["Role"]) == (512, 900, role)
    assert found["CodeSha256"] == new.code_sha256
    assert found["Environment"]["Variables"]["MINE"] == "1"
    assert aws.get_function_concurrency(FunctionName=NAME)["ReservedConcurrentExecutions"] == 8


def test_undecryptable_variables_are_preserved(aws, functions, deployed, tmp_path, monkeypatch):
    """AWS returns an error in place of the variables if the caller cannot use their KMS key."""
    hidden = {**configuration(aws), "Environment": {"Error": {"ErrorCode": "AccessDenied"}}}
    change, sent = aws.update_function_configuration, []
    monkeypatch.setattr(aws, "get_function_configuration", lambda **_: hidden)
    monkeypatch.setattr(
        aws, "update_function_configuration", lambda **all_: sent.append(all_) or change(**all_)
    )
    done = functions.deploy(FunctionConfig(NAME, memory_mb=512), package(tmp_path))
    assert done.changes == (Change("memory MB", "256", "512"),)
    assert "Environment" not in sent[0]
    with pytest.raises(DeployFailed, match="kms:Decrypt") as caught:
        functions.deploy(FunctionConfig(NAME, allow_origins=(ORIGIN,)), package(tmp_path))
    assert caught.value.reason == "AccessDenied"


def test_new_origins_replace_existing_ones(aws, functions, deployed, tmp_path):
    done = functions.deploy(
        FunctionConfig(NAME, allow_origins=("http://minio:9000", ORIGIN)), package(tmp_path)
    )
    assert done.changes == (
        Change("allowed origins", f"{ORIGIN}:443", f"http://minio:9000 {ORIGIN}:443"),
    )


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (FunctionConfig(NAME, allow_origins=(ORIGIN,)), "RoleMissing"),
        (FunctionConfig(NAME, role="arn:aws:iam::1:role/x"), "OriginsMissing"),
    ],
)
def test_new_function_requires_role_and_origin(functions, config, reason, tmp_path):
    with pytest.raises(DeployFailed, match=NAME) as caught:
        functions.deploy(config, package(tmp_path))
    assert caught.value.reason == reason


def test_invalid_role_is_reported_as_unusable(aws, tmp_path):
    functions = LambdaFunctions(aws, sleep=lambda _: None, timing=DeployTiming(role=0.0))
    with pytest.raises(DeployFailed, match="role") as caught:
        functions.deploy(
            FunctionConfig(
                NAME, role="arn:aws:iam::123456789012:role/nobody", allow_origins=(ORIGIN,)
            ),
            package(tmp_path),
        )
    assert caught.value.reason == "RoleUnusable"
    with pytest.raises(DeployFailed) as caught:
        functions.deploy(
            FunctionConfig(NAME, role="no arn", allow_origins=(ORIGIN,)), package(tmp_path)
        )
    assert caught.value.reason == "RoleUnusable"


@pytest.mark.parametrize(
    "message",
    [
        "The role defined for the function cannot be assumed by Lambda.",
        (
            "Lambda was unable to configure access to your environment variables because the KMS key is invalid for "
            "CreateGrant. Please check your KMS key settings. KMS Exception: InvalidArnException KMS Message: ARN does not "
            "refer to a valid principal"
        ),
    ],
)
def test_create_retries_until_role_propagates(aws, role, functions, tmp_path, monkeypatch, message):
    create, refusals = aws.create_function, iter([True, True, False])

    def create_function(**wanted):
        if next(refusals):
            document = {
                "Code": "InvalidParameterValueException",
                "Message": message,
            }
            raise ClientError(
                {"Error": document, "ResponseMetadata": {"HTTPStatusCode": 400}}, "CreateFunction"
            )
        return create(**wanted)

    monkeypatch.setattr(aws, "create_function", create_function)
    assert functions.deploy(
        FunctionConfig(NAME, role=role, allow_origins=(ORIGIN,)), package(tmp_path)
    ).created


def test_failed_update_is_resent(aws, deployed, functions, tmp_path, monkeypatch):
    """After a failed update, the next deployment sends both settings and code."""
    original, sent = aws.get_function_configuration, []

    def get_function_configuration(**options):
        return original(**options) | ({} if sent else {"LastUpdateStatus": "Failed"})

    def noting(name):
        update = getattr(aws, name)

        def noted(**wanted):
            sent.append(name)
            return update(**wanted)

        monkeypatch.setattr(aws, name, noted)

    monkeypatch.setattr(aws, "get_function_configuration", get_function_configuration)
    noting("update_function_configuration")
    noting("update_function_code")
    changes = functions.deploy(FunctionConfig(NAME), package(tmp_path)).changes
    assert changes == (Change("last update", "Failed", "sent again"),)
    assert sent == ["update_function_configuration", "update_function_code"]


@pytest.mark.parametrize(
    ("code", "status", "reason"),
    [
        ("AccessDeniedException", 403, "AccessDenied"),
        ("ExpiredTokenException", 403, "CredentialsExpired"),
        ("ServiceException", 500, "LambdaUnreachable"),
    ],
)
def test_aws_errors_map_to_reasons(
    aws, functions, deployed, tmp_path, monkeypatch, code, status, reason
):
    def refuse(**_):
        raise ClientError(
            {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}, "Update"
        )

    monkeypatch.setattr(aws, "update_function_code", refuse)
    with pytest.raises(DeployFailed) as caught:
        functions.deploy(FunctionConfig(NAME), package(tmp_path, "2"))
    assert caught.value.reason == reason


@pytest.mark.parametrize(
    "call", ["get_function_configuration", "update_function_code", "delete_function"]
)
def test_denied_request_names_the_deploy_policy(
    aws, functions, deployed, tmp_path, monkeypatch, call
):
    def deny(**_):
        raise ClientError({"Error": {"Code": "AccessDeniedException"}}, call)

    def update_and_remove():
        functions.deploy(FunctionConfig(NAME), package(tmp_path, "2"))
        functions.remove(NAME)

    monkeypatch.setattr(aws, call, deny)
    with pytest.raises(DeployFailed, match=r"docs/lambda/policies/deploy\.json"):
        update_and_remove()


def test_deploy_waits_until_function_is_active(aws, functions, deployed, tmp_path, monkeypatch):
    original, pending = (
        aws.get_function_configuration,
        iter([{}, {"State": "Pending"}, {"LastUpdateStatus": "InProgress"}]),
    )
    monkeypatch.setattr(
        aws, "get_function_configuration", lambda **of: original(**of) | next(pending, {})
    )
    functions.deploy(FunctionConfig(NAME), package(tmp_path))
    assert next(pending, None) is None


def test_unrelated_function_is_not_changed_or_removed(aws, functions, role, tmp_path):
    aws.create_function(
        FunctionName=NAME, Runtime="python3.13", Role=role, Handler="app.main",
        Code={"ZipFile": package(tmp_path).path.read_bytes()},
    )  # fmt: skip
    for act in (
        lambda: functions.deploy(FunctionConfig(NAME), package(tmp_path)),
        lambda: functions.remove(NAME),
    ):
        with pytest.raises(DeployFailed, match=r"app\.main") as caught:
            act()
        assert caught.value.reason == "NotAReducer"
    assert configuration(aws)["Handler"] == "app.main"


def test_low_concurrency_quota_is_explained(aws, functions, deployed, tmp_path, monkeypatch):
    def reject(**_):
        message = "... decreases account's UnreservedConcurrentExecution below its minimum value."
        error = {"Code": "InvalidParameterValueException", "Message": message}
        raise ClientError({"Error": error}, "PutFunctionConcurrency")

    monkeypatch.setattr(aws, "put_function_concurrency", reject)
    with pytest.raises(DeployFailed, match="omit --reserved-concurrency") as caught:
        functions.deploy(FunctionConfig(NAME, reserved_concurrency=5), package(tmp_path))
    assert caught.value.reason == "SettingRefused"


def test_remove_is_idempotent(functions, deployed):
    assert functions.remove(NAME)
    assert not functions.remove(NAME)
    assert functions.find(NAME) is None


@pytest.mark.parametrize("runtime", ["python3.12", "python3.13"])
def test_deploy_moves_function_off_old_runtime(aws, deployed, tmp_path, capsys, runtime):
    aws.update_function_configuration(FunctionName=NAME, Runtime=runtime)
    wiring = Wiring(build=lambda directory, target, methods: package(tmp_path, target=target))
    assert main(["lambda", "deploy", "--function", NAME, "--json"], wiring) == 0
    changes = json.loads(capsys.readouterr().out)["changes"]
    assert changes == [{"setting": "runtime", "before": runtime, "after": "python3.14"}]
    assert configuration(aws)["Runtime"] == "python3.14"


def test_commands_report_changes(aws, role, tmp_path, capsys):
    wiring = Wiring(build=lambda directory, target, methods: package(tmp_path, target=target))

    def run(*arguments):
        status = main(["lambda", *arguments, "--function", NAME, "--json"], wiring)
        return status, json.loads(capsys.readouterr().out)

    assert run("deploy", "--arch", "arm64")[1]["reason"] == "RoleMissing"
    status, document = run("deploy", "--role", role, "--allow-origin", ORIGIN, "--arch", "arm64")
    assert (status, document["reason"], document["changes"]) == (0, "Created", [])
    assert run("deploy")[1]["reason"] == "Unchanged"  # arm64 stays, too
    assert run("deploy", "--python", "3.15")[1]["changes"][0]["after"] == "python3.15"
    assert run("deploy")[1]["reason"] == "Unchanged", "what is not given stays"
    status, document = run("deploy", "--timeout", "60")
    assert document["changes"] == [{"setting": "timeout s", "before": "900", "after": "60"}]
    assert main(["lambda", "deploy", "--function", NAME, "--memory", "300"], wiring) == 0
    assert "256 → 300" in capsys.readouterr().out
    assert main(["lambda", "deploy", "--function", NAME, "--allow-origin", "no-url"]) == 2
    assert run("remove") == (0, {"succeeded": True, "reason": "Removed", "function": NAME})
    assert run("remove")[1]["reason"] == "Absent"


def test_ephemeral_storage_stays_until_it_is_given_again(aws, role, tmp_path, capsys):
    wiring = Wiring(build=lambda directory, target, methods: package(tmp_path))

    def deploy(*options):
        assert main(["lambda", "deploy", "--function", NAME, "--json", *options], wiring) == 0
        return json.loads(capsys.readouterr().out)["changes"]

    deploy("--role", role, "--allow-origin", ORIGIN, "--ephemeral-storage", "2048")
    assert configuration(aws)["EphemeralStorage"] == {"Size": 2048}
    assert [change["setting"] for change in deploy("--memory", "512")] == ["memory MB"]
    # moto ignores this setting in an update, so only the reported change can be checked.
    change = {"setting": "ephemeral storage MB", "before": "2048", "after": "512"}
    assert deploy("--ephemeral-storage", "512") == [change]


def test_deploy_records_methods_and_warns_when_it_removes_one(aws, deployed, tmp_path, capsys):
    wiring = Wiring(build=lambda directory, target, methods: package(tmp_path))

    def deploy(*files):
        options = [f"--method={EXAMPLES / file}" for file in files]
        assert main(["lambda", "deploy", "--function", NAME, *options], wiring) == 0
        return recorded_methods(aws.get_function_configuration(FunctionName=NAME))

    assert deploy("qfedavg.py", "fednova.py") == ("fednova.py", "qfedavg.py")
    assert "qfedavg.py" not in capsys.readouterr().err
    assert deploy("fednova.py") == ("fednova.py",)
    assert "qfedavg.py" in capsys.readouterr().err
    assert deploy() == ()
