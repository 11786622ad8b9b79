"""Reports of an outdated function, and the commands that they suggest."""

import asyncio
import json
from dataclasses import replace

import pytest
from support.lambda_platform import CONFIGURATION, FUNCTION, TASK

from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.base import FunctionFailed
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import Method

ARN = "arn:aws:lambda:eu-west-1:123456789012:function:gradsharding-a"
DEPLOY = "gradsharding lambda deploy --function gradsharding-a --region eu-west-1"
TARGET = "--function-name gradsharding-a --region eu-west-1"
PUBLISH = f"aws lambda publish-version {TARGET} --query Version --output text"


def invoke(name="gradsharding-a", task=TASK, function=FUNCTION, **options):
    async def once():
        platform = LambdaPlatform(name, **options)
        try:
            await platform.prepare(function)
            return await platform.invoke(task, 1)
        finally:
            await platform.release()

    return asyncio.run(once())


def error(message="task.future is not a field of version 1", kind="ContractError"):
    body = json.dumps({"errorType": kind, "errorMessage": message}).encode()
    return 200, body, {"X-Amz-Function-Error": "Unhandled"}


def outdated_message(**options):
    with pytest.raises(RoundFailed) as caught:
        invoke(**options)
    assert caught.value.reason is Reason.FUNCTION_OUTDATED
    return str(caught.value)


@pytest.mark.parametrize(
    "message",
    [
        "task.tuning.future is not a field of version 1",
        "task.method.name is 'FedAvg'; this reducer knows FedMedian",
        "task.version is 2; this build knows version 1 only",
    ],
)
def test_rejection_of_valid_task_means_outdated(fake, message):
    fake.response = error(message)
    assert message in outdated_message()


def test_report_contains_no_url(fake):
    fake.response = error("task.url is http://store:9000/u?X-Amz-Signature=secret")
    assert "secret" not in outdated_message()


def test_rejection_of_invalid_task_is_function_failure(fake):
    fake.response = error("task.method.name is 'Unknown'")
    with pytest.raises(FunctionFailed, match="Unknown"):
        invoke(task=replace(TASK, method=Method("Unknown")))


@pytest.mark.parametrize("kind", ["ReducerFailure", "TaskTooLargeError"])
def test_other_error_is_function_failure(fake, kind):
    fake.response = error(kind=kind)
    with pytest.raises(FunctionFailed, match=kind):
        invoke()


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("gradsharding-a", DEPLOY),
        ("gradsharding-a:$LATEST", DEPLOY),
        (ARN, f"gradsharding lambda deploy --function {ARN} --region eu-west-1"),
        (
            "gradsharding-a:live",
            f'{DEPLOY} && aws lambda update-alias {TARGET} --name live --function-version "$({PUBLISH})"',
        ),
        (
            "gradsharding-a:7",
            f"{DEPLOY} && {PUBLISH}  # then use that version in spec.function.lambda.functionName",
        ),
    ],
)
def test_command_updates_what_the_round_invokes(fake, name, command):
    fake.response = error()
    assert outdated_message(name=name).endswith(f": {command}")


def test_command_names_profile(fake, tmp_path, monkeypatch):
    credentials = tmp_path / "credentials"
    credentials.write_text("[team a]\naws_access_key_id = x\naws_secret_access_key = x\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(credentials))
    fake.response = error()
    assert outdated_message(profile="team a").endswith(f"{DEPLOY} --profile 'team a'")


def test_image_function_is_updated_with_aws_cli(fake):
    fake.configuration = (200, json.dumps(CONFIGURATION | {"PackageType": "Image"}).encode(), {})
    fake.response = error()
    message = outdated_message()
    assert f"aws lambda update-function-code {TARGET} --image-uri IMAGE_URI" in message
    assert "lambda deploy" not in message


def test_command_for_undersized_alias_names_function_and_region(fake):
    with pytest.raises(RoundFailed) as caught:
        invoke("gradsharding-a:live", function=replace(FUNCTION, memory_mib=1024))
    assert caught.value.reason is Reason.FUNCTION_TOO_SMALL
    expected = (
        f"update-function-configuration {TARGET} --memory-size 1024"
        f" && aws lambda wait function-updated {TARGET} && aws lambda update-alias"
    )
    assert expected in str(caught.value)
