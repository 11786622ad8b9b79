"""The platform against a small HTTP server, through real boto3."""

import asyncio
import base64
import gzip
import json
import random
import socket
import sys
import threading
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from botocore.httpsession import URLLib3Session
from support.lambda_platform import CONFIGURATION, FUNCTION, RESULT, TASK
from support.round_kit import manifest, spec

from gradsharding._coordinator.platforms.aws_lambda.build import CallableFunctions, build_lambda
from gradsharding._coordinator.platforms.aws_lambda.platform import (
    PLAIN_BYTES,
    SENT_BYTES,
    LambdaPlatform,
    connect,
    pack,
    unqualified,
)
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    OutOfMemory,
    PlatformHost,
    Throttled,
    TimedOut,
    Unreachable,
)
from gradsharding.cli import main
from gradsharding.cli.ui.outages import showing_outages
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import (
    Outcome,
    ReduceTask,
)


@asynccontextmanager
async def prepared(name="gradsharding-f", function=FUNCTION, **options):
    platform = LambdaPlatform(name, **options)
    try:
        await platform.prepare(function)
        yield platform
    finally:
        await platform.release()


def invoke(task=TASK, **options):
    async def once():
        async with prepared(**options) as platform:
            return await platform.invoke(task, 1)

    return asyncio.run(once())


def test_invoke_uses_regional_endpoint_and_requests_log(fake):
    tail = base64.b64encode(
        b"REPORT RequestId: 1\tBilled Duration: 77 ms\tMemory Size: 512 MB\t\n"
    ).decode()
    fake.response = (200, RESULT, {"X-Amz-Log-Result": tail, "x-amzn-RequestId": "request-1"})
    runtime = invoke().runtime
    assert (runtime.platform, runtime.request_id, runtime.memory_cap) == (
        "lambda",
        "request-1",
        "Lambda, 512 MB",
    )
    assert runtime.billed_ms == 77
    assert fake.paths == [
        f"/2015-03-31/functions/gradsharding-f/{what}" for what in ("configuration", "invocations")
    ]
    assert ReduceTask.from_json(fake.bodies[0]) == TASK
    assert fake.headers[0]["X-Amz-Invocation-Type"] == "RequestResponse"
    assert fake.headers[0]["X-Amz-Log-Type"] == "Tail"
    assert "/eu-west-1/lambda/" in fake.headers[0]["Authorization"]


def test_invocations_run_concurrently(fake):
    together = threading.Barrier(8, timeout=30)

    def meet(handler):
        together.wait()
        handler.send(200, RESULT, {})

    fake.response = meet

    async def all_of_them():
        async with prepared() as platform:
            return await asyncio.gather(*(platform.invoke(TASK, 1) for _ in range(8)))

    assert len(asyncio.run(all_of_them())) == 8


def error(code, status=400, headers=None, message="scripted"):
    return (
        status,
        json.dumps({"Type": "User", "Message": message}).encode(),
        {"x-amzn-ErrorType": code} | (headers or {}),
    )


def function_error(kind, message):
    return (
        200,
        json.dumps({"errorType": kind, "errorMessage": message}).encode(),
        {"X-Amz-Function-Error": "Unhandled"},
    )


def shut_down(handler):
    handler.connection.shutdown(socket.SHUT_RDWR)
    handler.close_connection = True


def send_half(handler):
    handler.send_response(200)
    handler.send_header("content-length", str(len(RESULT)))
    handler.end_headers()
    handler.wfile.write(RESULT[:20])
    handler.wfile.flush()
    shut_down(handler)


@pytest.mark.parametrize(
    ("response", "meaning"),
    [
        (error("TooManyRequestsException", 429, {"Retry-After": "3"}), Throttled),
        (error("ResourceConflictException", 409), Unreachable),
        (error("ServiceException", 500), Unreachable),
        ((503, b"<html>", {}), Unreachable),
        (
            function_error("Runtime.ExitError", "Error: Runtime exited with error: signal: killed"),
            OutOfMemory,
        ),
        (function_error("Sandbox.Timedout", "Error: Task timed out after 3.00 seconds"), TimedOut),
        (function_error("ValueError", "no"), FunctionFailed),
        ((200, b"no result", {}), FunctionFailed),
        (shut_down, Unreachable),
        (send_half, Unreachable),
    ],
)
def test_failed_invocation_is_classified_without_retry(fake, response, meaning):
    fake.response = response
    with pytest.raises(meaning) as caught:
        invoke()
    assert type(caught.value) is meaning
    assert len(fake.bodies) == 1
    if meaning is Throttled:
        assert caught.value.retry_after == 3.0


@pytest.mark.parametrize(
    ("code", "status", "reason"),
    [
        ("ExpiredTokenException", 403, "CredentialsExpired"),
        ("AccessDeniedException", 403, "AccessDenied"),
        ("ResourceNotFoundException", 404, "FunctionNotFound"),
        ("RequestTooLargeException", 413, "TaskTooLarge"),
    ],
)
def test_permanent_error_fails_round(fake, code, status, reason):
    fake.response = error(code, status, message="arn:aws:iam::123:user/x")
    with pytest.raises(RoundFailed) as caught:
        invoke()
    assert caught.value.reason == reason
    assert "arn:" not in caught.value.message
    assert ("policies/operator.json" in caught.value.message) == (reason == "AccessDenied")


def test_missing_response_is_timeout(fake):
    over = threading.Event()
    fake.response = lambda handler: over.wait(30)
    with pytest.raises(TimedOut):
        invoke(function=replace(FUNCTION, timeout_seconds=0), startup_seconds=2.0)
    over.set()
    assert len(fake.bodies) == 1


def test_cancelling_abandons_invocation(fake):
    arrived, over = threading.Event(), threading.Event()

    released = threading.Event()

    def hold(handler):
        arrived.set()
        over.wait(50)
        released.set()

    fake.response = hold

    async def cancelled():
        async with prepared() as platform:
            call = asyncio.create_task(platform.invoke(TASK, 1))
            await asyncio.to_thread(arrived.wait, 30)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            assert not released.is_set()
            fake.response = (200, RESULT, {})
            return await platform.invoke(TASK, 2)

    assert asyncio.run(cancelled()).outcome is Outcome.DONE
    over.set()


@pytest.mark.parametrize(
    ("name", "allowed", "may"),
    [
        ("gradsharding-reducer", None, True),
        ("gradsharding-reducer:live", None, True),
        ("payroll", None, False),
        ("arn:aws:lambda:eu-west-1:123456789012:function:gradsharding-x", None, False),
        ("payroll", ["gradsharding-*", "payroll"], True),
        ("reducer:live", ["reducer"], True),
        (
            "arn:aws:lambda:eu-west-1:123456789012:function:x:2",
            ["arn:aws:lambda:eu-west-1:123456789012:function:x"],
            True,
        ),
    ],
)
def test_allowlist_restricts_functions(fake, name, allowed, may):
    round_spec = spec(function_platform="Lambda", function_lambda={"functionName": name})
    host = PlatformHost(CallableFunctions(tuple(allowed))) if allowed else PlatformHost()
    if may:
        assert build_lambda(round_spec, host).name == "lambda"
        assert invoke(name=name).outcome is Outcome.DONE
        return
    with pytest.raises(RoundFailed, match=name) as caught:
        build_lambda(round_spec, host)
    assert caught.value.reason == "FunctionNotAllowed"
    assert fake.paths == []


def test_unqualified():
    assert unqualified("f:1") == unqualified("f") == "f"
    assert unqualified("arn:aws:lambda:r:1:function:f:live") == "arn:aws:lambda:r:1:function:f"


@pytest.mark.parametrize(
    ("change", "error", "pattern"),
    [
        ({"MemorySize": 128}, RoundFailed, "128 MB"),
        (
            {"State": "Failed", "StateReason": "no role"},
            RoundFailed,
            "gradsharding-f.*Failed.*no role",
        ),
        ({"LastUpdateStatus": "InProgress"}, Unreachable, "gradsharding-f.*updated"),
    ],
)
def test_unready_or_undersized_function_is_not_invoked(fake, change, error, pattern):
    fake.configuration = (200, json.dumps(CONFIGURATION | change).encode(), {})
    with pytest.raises(error, match=pattern):
        invoke()
    assert fake.bodies == []


def test_pending_function_is_reported_as_wait_reason(fake):
    fake.configuration = (200, json.dumps(CONFIGURATION | {"State": "Pending"}).encode(), {})

    async def twice():
        platform = LambdaPlatform("gradsharding-f")
        with pytest.raises(Unreachable):
            await platform.prepare(FUNCTION)
        assert platform.trouble[0] == "FunctionsNotStarting"
        assert "gradsharding-f" in platform.trouble[1]
        fake.configuration = (200, json.dumps(CONFIGURATION).encode(), {})
        await platform.prepare(FUNCTION)
        assert platform.trouble is None
        await platform.release()

    asyncio.run(twice())


def test_missing_credentials_fail_round(fake, monkeypatch, tmp_path):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "none"))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "none"))
    with pytest.raises(RoundFailed) as caught:
        invoke()
    assert caught.value.reason == "CredentialsMissing"


def task_of(size, noise):
    """Return a task of about ``size`` JSON bytes, incompressible if ``noise`` is set."""
    text = random.Random(0).randbytes(size // 2).hex() if noise else "x" * size
    return replace(TASK, record_url=f"http://store:9000/r?{text}")


def test_only_large_tasks_are_gzipped():
    assert pack(TASK) == TASK.to_json()
    large = task_of(PLAIN_BYTES, noise=False)
    event = json.loads(pack(large))
    assert set(event) == {"gzip"}
    assert gzip.decompress(base64.b64decode(event["gzip"])) == large.to_json()
    assert pack(large) == pack(large)


def test_oversized_task_error_lists_its_contents():
    assert len(pack(task_of(6 << 20, noise=True))) <= SENT_BYTES
    with pytest.raises(RoundFailed, match=r"shard 3 .*1 updates.*1 extents.*1 parts") as caught:
        pack(task_of(9 << 20, noise=True))
    assert caught.value.reason == "TaskTooLarge"


def test_run_command_requires_function_name(tmp_path, capsys, monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "x")
    round_file = tmp_path / "round.yaml"
    round_file.write_text(json.dumps(manifest()))
    assert main(["run", str(round_file), "--platform", "lambda"]) == 2
    assert "spec.function.lambda.functionName" in capsys.readouterr().err


def test_missing_boto3_error_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(RoundFailed, match=r"pip install '\.\[lambda\]'") as caught:
        invoke()
    assert caught.value.reason == "PlatformUnavailable"


@pytest.mark.parametrize(
    ("function", "region", "found"),
    [
        ("gradsharding-reducer", None, "us-west-2"),
        ("arn:aws:lambda:eu-west-1:123456789012:function:gradsharding-reducer", None, "eu-west-1"),
        ("gradsharding-reducer", "eu-north-1", "eu-north-1"),
    ],
)
def test_region_comes_from_spec_arn_or_store(function, region, found):
    round_spec = spec(
        store={"region": "us-west-2"},
        function_platform="Lambda",
        function_lambda={"functionName": function, **({"region": region} if region else {})},
    )
    assert build_lambda(round_spec, PlatformHost(CallableFunctions(("*",))))._region == found


def test_store_ca_bundle_keeps_default_certificates(monkeypatch):
    own = Path(__file__).parents[4] / "support/reducer/tls.pem"
    monkeypatch.setenv("AWS_CA_BUNDLE", str(own))
    session = connect("us-east-1")._endpoint.http_session
    assert session._verify == str(own)
    assert len(session._manager.connection_pool_kw["ssl_context"].get_ca_certs()) > 50


def test_keepalive_starts_before_nat_timeout():
    session = connect("us-east-1", tcp_keepalive=True)._endpoint.http_session
    options = session._manager.connection_pool_kw["socket_options"]
    assert (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 60) in options


@pytest.mark.parametrize("name", ["_socket_options", "_get_ssl_context", "_setup_ssl_cert"])
def test_renamed_attribute_of_botocore_only_warns(name, monkeypatch, capsys):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(Path(__file__).parents[4] / "support/reducer/tls.pem"))
    initialize = URLLib3Session.__init__

    class Renamed(URLLib3Session):
        def __getattribute__(self, wanted):
            if wanted == name:
                raise AttributeError(name=name)
            return super().__getattribute__(wanted)

    def without_attribute(session, *arguments, **options):
        initialize(session, *arguments, **options)
        session.__class__ = Renamed

    monkeypatch.setattr(URLLib3Session, "__init__", without_attribute)
    with showing_outages():  # as around every command
        client = connect("us-east-1", tcp_keepalive=True)
    assert client.meta.region_name == "us-east-1"
    assert name in capsys.readouterr().err


def test_allowlist_ignores_function_alias():
    round_spec = spec(
        function_platform="Lambda",
        function_lambda={"functionName": "gradsharding-reducer:live", "region": "eu-west-1"},
    )
    assert (
        build_lambda(round_spec, PlatformHost(CallableFunctions(("gradsharding-reducer",)))).name
        == "lambda"
    )
    with pytest.raises(RoundFailed, match="gradsharding-reducer:live") as caught:
        build_lambda(round_spec, PlatformHost(CallableFunctions(("others-*",))))
    assert caught.value.reason == "FunctionNotAllowed"
