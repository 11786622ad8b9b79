"""Parsing and classification of Lambda responses, without a network."""

import base64
import json
from dataclasses import replace

import pytest
from botocore import exceptions as aws

from gradsharding._coordinator.platforms.aws_lambda.commands import UpdateCommands
from gradsharding._coordinator.platforms.aws_lambda.errors import (
    map_client_error,
    retry_after,
    unreachable_error,
)
from gradsharding._coordinator.platforms.aws_lambda.readiness import Readiness, check, origins
from gradsharding._coordinator.platforms.aws_lambda.response import (
    InvokeResponse,
    Report,
    parse_response,
    read_report,
    read_tail,
    without_urls,
)
from gradsharding._coordinator.platforms.aws_lambda.session import _explained
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    FunctionSpec,
    OutOfMemory,
    StoreFailed,
    Throttled,
    TimedOut,
    Unreachable,
)
from gradsharding._shared.store.credentials.aws_config import Profile
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import Outcome, ReduceResult

RESULT = ReduceResult("round", 1, 0, "0" * 64, Outcome.DONE)
REPORT = (
    "REPORT RequestId: 8f5\tDuration: 1234.56 ms\tBilled Duration: 1500 ms\tMemory Size: 256 MB\t"
    "Max Memory Used: {used} MB\tInit Duration: 265.01 ms\t\n"
)
SECRET = "https://b.s3.amazonaws.com/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Signature=5ec3e7"


def make_response(kind="", message="", tail="", error="Unhandled", payload=None):
    document = {"errorMessage": message} | ({"errorType": kind} if kind else {})
    return InvokeResponse(
        json.dumps(document).encode() if payload is None else payload, error, tail, "8f5"
    )


def test_result_includes_runtime_and_billed_time():
    tail = "START RequestId: 8f5 Version: $LATEST\nEND RequestId: 8f5\n" + REPORT.format(used=71)
    result = parse_response(make_response(tail=tail, error=None, payload=RESULT.to_json()), 256)
    assert result.outcome is Outcome.DONE
    assert result.runtime.platform == "lambda"
    assert result.runtime.request_id == "8f5"
    assert result.runtime.memory_cap == "Lambda, 256 MB"
    assert result.runtime.billed_ms == 1500


@pytest.mark.parametrize("payload", [b"", b"null", b"{", b"[1]", b'{"version":1}', b"\xff"])
def test_invalid_result_is_function_failed(payload):
    with pytest.raises(FunctionFailed, match="invalid response"):
        parse_response(make_response(error=None, payload=payload), 256)


@pytest.mark.parametrize(
    ("kind", "message", "used", "meaning"),
    [
        (
            "Runtime.OutOfMemory",
            "RequestId: 8f5 Error: Runtime exited with error: signal: killed",
            256,
            OutOfMemory,
        ),
        (
            "Runtime.ExitError",
            "RequestId: 8f5 Error: Runtime exited with error: signal: killed",
            255,
            OutOfMemory,
        ),
        (
            "Runtime.ExitError",
            "RequestId: 8f5 Error: Runtime exited without providing a reason",
            256,
            OutOfMemory,
        ),
        (
            "Runtime.ExitError",
            "RequestId: 8f5 Error: Runtime exited without providing a reason",
            80,
            FunctionFailed,
        ),
        (
            "Runtime.ExitError",
            "RequestId: 8f5 Error: Runtime exited with error: exit status 1",
            256,
            FunctionFailed,
        ),
        ("MemoryError", "", 80, OutOfMemory),
        (
            "Sandbox.Timedout",
            "RequestId: 8f5 Error: Task timed out after 3.00 seconds",
            80,
            TimedOut,
        ),
        ("", "2026-11-30T10:00:00.000Z 8f5 Task timed out after 3.00 seconds", 80, TimedOut),
        ("Runtime.ImportModuleError", "Unable to import module 'x'", 80, FunctionFailed),
        ("StoreFailure", "writing part: 507", 80, StoreFailed),
        ("ReducerFailure", "the task's source URL is not a URL", 80, FunctionFailed),
    ],
)
def test_function_errors(kind, message, used, meaning):
    with pytest.raises(meaning) as caught:
        parse_response(make_response(kind, message, REPORT.format(used=used)), 256)
    assert type(caught.value) is meaning
    assert message in caught.value.detail
    assert caught.value.request_id == "8f5"
    assert caught.value.billed_ms == 1500
    assert caught.value.memory_cap == ("Lambda, 256 MB" if meaning is OutOfMemory else "")


@pytest.mark.parametrize("payload", [b"", b"null", b"[]", b"\xff\x00", b'"x"', b"[" * 100_000])
def test_malformed_error_payload_is_function_failed(payload):
    with pytest.raises(FunctionFailed) as caught:
        parse_response(make_response(payload=payload), 256)
    assert len(caught.value.detail) <= 1300


def test_failure_detail_includes_log_without_urls():
    tail = f"START RequestId: 8f5 Version: 3\n[ERROR] cannot read {SECRET}\nTraceback\nEND RequestId: 8f5\n{REPORT}"
    with pytest.raises(FunctionFailed) as caught:
        parse_response(make_response("OSError", f"failed at {SECRET}", tail), 256)
    assert caught.value.detail == (
        "OSError: failed at [URL removed] (log: [ERROR] cannot read [URL removed] | Traceback)"
    )


@pytest.mark.parametrize(
    "text",
    [
        SECRET,
        f"({SECRET})",
        f"'{SECRET}'",
        SECRET.upper(),
        "prefix&X-Amz-Security-Token=5ec3e7",
        "x=1&x-amz-signature=5ec3e7",
    ],
)
def test_signed_urls_are_redacted(text):
    assert "5ec3e7" not in without_urls(f"a {text} b").lower()


def test_truncated_log_drops_first_line():
    log = b"2b3c4d5ec3e7 is the rest of a signature\n" + b"second line\n" * 400
    cut = log[:4096]
    assert read_tail(base64.b64encode(cut).decode()).startswith("second line")
    assert read_tail(base64.b64encode(b"short\n").decode()) == "short\n"
    assert read_tail(None) == read_tail("%") == ""


def test_report_is_parsed_from_text_and_json():
    line = '{"type":"platform.report","record":{"metrics":{"durationMs":1.5,"billedDurationMs":2,"memorySizeMB":256,"maxMemoryUsedMB":71}}}'
    assert read_report(line) == Report(2, 256, 71)
    assert read_report(REPORT.format(used=71)) == Report(1500, 256, 71)
    assert read_report("") == Report()


def source_failure(error):
    """Return an error of a source of credentials, as a request of the Lambda client raises it."""
    with pytest.raises(aws.BotoCoreError) as caught, _explained(Profile.select("default")):
        raise error
    return caught.value


def client_error(code, status, headers=None, **extra):
    meta = {"HTTPStatusCode": status, "RequestId": "8f5", "HTTPHeaders": headers or {}}
    return aws.ClientError(
        {"Error": {"Code": code, "Message": SECRET}, "ResponseMetadata": meta, **extra}, "Invoke"
    )


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (client_error("ExpiredTokenException", 403), "CredentialsExpired"),
        (client_error("UnrecognizedClientException", 403), "CredentialsRefused"),
        (client_error("InvalidSignatureException", 403), "CredentialsRefused"),
        (client_error("AccessDeniedException", 403), "AccessDenied"),
        (client_error("ResourceNotFoundException", 404), "FunctionNotFound"),
        (aws.NoCredentialsError(), "CredentialsMissing"),
        (aws.ProfileNotFound(profile="p"), "CredentialsMissing"),
        (aws.NoRegionError(), "RegionMissing"),
        (source_failure(aws.UnauthorizedSSOTokenError()), "CredentialsExpired"),
    ],
)
def test_permanent_errors_map_to_reasons(error, reason):
    found = map_client_error(
        error, "gradsharding-x", "eu-west-1", "lambda:InvokeFunction", "operator.json"
    )
    assert found.reason == reason
    assert ": " in found.message
    assert "5ec3e7" not in found.message


def test_missing_credentials_advise_a_restart():
    """A role of Pod Identity or IRSA reaches only new pods."""
    error = aws.NoCredentialsError()
    found = map_client_error(error, "f", "eu-west-1", "lambda:InvokeFunction", "operator.json")
    assert "restart" in found.message


@pytest.mark.parametrize(
    ("ending", "is_organization"),
    [
        ("with an explicit deny in a service control policy", True),
        ("because no service control policy allows the lambda:InvokeFunction action", True),
        ("because no identity-based policy allows the lambda:InvokeFunction action", False),
    ],
)
def test_denial_names_the_kind_of_policy(ending, is_organization):
    details = {"Code": "AccessDeniedException", "Message": f"User: 5ec3e7 is denied {ending}"}
    error = aws.ClientError({"Error": details}, "Invoke")
    found = map_client_error(error, "f", "eu-west-1", "lambda:InvokeFunction", "operator.json")
    assert found.reason == "AccessDenied"
    assert ("service control policy" in found.message) == is_organization
    assert ("operator.json" in found.message) != is_organization
    assert "5ec3e7" not in found.message


@pytest.mark.parametrize(
    ("error", "meaning"),
    [
        (
            client_error(
                "TooManyRequestsException", 429, Reason="ConcurrentInvocationLimitExceeded"
            ),
            Throttled,
        ),
        (client_error("Anything", 429), Throttled),
        (client_error("EC2ThrottledException", 502), Throttled),
        (client_error("CodeSizeExceededException", 400), Throttled),
        (client_error("ResourceConflictException", 409), Unreachable),
        (client_error("ServiceException", 500), Unreachable),
        (client_error("502", 502), Unreachable),
        (client_error("InvalidRequestContentException", 400), FunctionFailed),
        (client_error("RequestTooLargeException", 413), RoundFailed),
        (aws.ReadTimeoutError(endpoint_url=SECRET), TimedOut),
        (aws.ConnectTimeoutError(endpoint_url=SECRET), Unreachable),
        (aws.ConnectionClosedError(endpoint_url=SECRET), Unreachable),
        (aws.EndpointConnectionError(endpoint_url=SECRET), Unreachable),
        (aws.ParamValidationError(report="x"), FunctionFailed),
    ],
)
def test_other_errors_map_to_invocation_errors(error, meaning):
    assert map_client_error(error, "f", None, "r", "operator.json") is None
    found = unreachable_error(error)
    assert type(found) is meaning
    assert "5ec3e7" not in str(found)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("7", 7.0),
        ("0.5", 0.5),
        ("0", 0.0),
        ("-3", 0.0),
        ("nan", 0.0),
        ("inf", 0.0),
        ("Wed, 1 Dec", 0.0),
        ("1e9", 600.0),
    ],
)
def test_retry_after(value, seconds):
    assert retry_after({"retry-after": value}) == seconds
    assert retry_after(None) == retry_after({}) == 0.0


FUNCTION = FunctionSpec(256, 300, 4, 4, ("https://s3.eu-west-1.amazonaws.com:443",))
FIT = {
    "MemorySize": 256,
    "Timeout": 900,
    "Environment": {
        "Variables": {
            "GRADSHARDING_ALLOWED_ORIGINS": "https://s3.eu-west-1.amazonaws.com http://other:1"
        }
    },
}


@pytest.mark.parametrize(
    ("change", "reason", "pattern"),
    [
        (
            {"MemorySize": 128},
            "FunctionTooSmall",
            "128 MB.*memoryMiB.*256.*-configuration --function-name f --memory-size 256 &&",
        ),
        (
            {"Timeout": 60},
            "FunctionTooSmall",
            "60 s.*timeoutSeconds.*300.*-configuration --function-name f --timeout 300 &&",
        ),
        ({"Environment": {}}, "OriginNotAllowed", "remove spec.store.addressingStyle(?!.*deploy)"),
    ],
)
def test_misconfigured_function_error_includes_the_fix(change, reason, pattern):
    with pytest.raises(RoundFailed, match=pattern) as caught:
        check(FIT | change, FUNCTION, "f", UpdateCommands("f"))
    assert caught.value.reason == reason


@pytest.mark.parametrize("origin", ["https://b.s3.eu-west-1.amazonaws.com:443", "http://s3:9000"])
def test_missing_origin_is_added_to_the_allowed_ones(origin):
    other = {"Environment": {"Variables": {"GRADSHARDING_ALLOWED_ORIGINS": "http://other:1"}}}
    command = f"deploy --function f --allow-origin http://other:1 --allow-origin {origin}$"
    with pytest.raises(RoundFailed, match=command):
        check(FIT | other, replace(FUNCTION, origins=(origin,)), "f", UpdateCommands("f"))


def test_suggested_commands_keep_the_deployed_methods():
    commands = UpdateCommands("f", methods=("b.py",))
    assert commands.run("--memory 512").endswith("--memory 512 --method b.py")
    assert commands.replace_code().endswith("--function f --method b.py")
    assert commands.add_method("a.py").endswith("--function f --method a.py --method b.py")
    assert commands.add_method("b.py").endswith("--function f --method b.py")


def test_advice_mentions_methods_that_an_earlier_release_did_not_record():
    assert "--method" in UpdateCommands("f").replace_code()


def test_suitable_function_passes_check():
    check(FIT, FUNCTION, "f", UpdateCommands("f"))
    check(FIT | {"MemorySize": 1024}, FUNCTION, "f", UpdateCommands("f"))
    check(
        FIT | {"Environment": {"Error": {"ErrorCode": "KMSAccessDenied"}}},
        FUNCTION,
        "f",
        UpdateCommands("f"),
    )


@pytest.mark.parametrize(
    ("state", "update", "ready", "broken"),
    [
        ("Active", "Successful", True, False),
        ("Inactive", "Successful", True, False),
        ("Pending", "Successful", False, False),
        ("Active", "InProgress", False, False),
        ("Active", "Failed", False, True),
        ("Failed", "Successful", False, True),
    ],
)
def test_readiness(state, update, ready, broken):
    found = Readiness.of({"State": state, "LastUpdateStatus": update})
    assert (found.ready, found.broken) == (ready, broken)
    assert bool(found.why) is not ready


def test_origins_are_normalized_with_ports():
    assert origins(
        ["http://a", "https://[::1]", "https://B.example:8443/", "ftp://a", "a", "http://a:99999"]
    ) == [
        "http://a:80",
        "https://[::1]:443",
        "https://b.example:8443",
    ]
