"""A reducer on Knative or Lambda confirms a custom method before the sites of a series train."""

import asyncio
import json
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
from aiohttp import web
from support.custom_rounds import custom_spec, write_method
from support.knative_platform import FUNCTION, world
from support.lambda_platform import ORIGIN, fake
from support.service_models import service_models_loaded_once

from gradsharding._coordinator.execution.functions import check_usable
from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.knative.service import PodSettings, service_name
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.check_documents import CheckResult
from gradsharding_reducer.custom.declaration import FILE_VARIABLE
from gradsharding_reducer.entrypoints.http_server import ReducerServer
from gradsharding_reducer.network.allowed_origins import AllowedOrigins

__all__ = ["fake", "service_models_loaded_once"]

BUCKET = SimpleNamespace(origin=ORIGIN, name="bucket", stat=lambda _key: None)
SOURCE = """
    def method(deltas, shares, *, normalize=False):
        print("called")
        if normalize:
            deltas /= np.linalg.norm(deltas, axis=1, keepdims=True)
        return shares @ deltas
"""
PASSED = (200, CheckResult().to_json())


@pytest.fixture
def method(tmp_path):
    return declare(write_method(tmp_path, SOURCE), {})


@pytest.fixture
def reducer():
    """The URL of a real reducer."""
    with ReducerServer(("127.0.0.1", 0), AllowedOrigins((ORIGIN,))) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


async def check(platform, function, seconds=15):
    """Return the check's failure, or None."""
    try:
        await check_usable(platform, custom_spec(function), BUCKET, BUCKET, method_seconds=seconds)
    except RoundFailed as error:
        return error
    return None


def on_knative(function, *responses, url=None, seconds=15):
    """Check at ``url``, or against these responses, of which the last one repeats."""
    pending = list(responses)

    async def respond(_request):
        status, body = pending.pop(0) if len(pending) > 1 else pending[0]
        return web.Response(status=status, body=body)

    async def run():
        async with world(respond, ready=False) as here:
            here.api.url = url or here.api.url
            return await check(await here.make(), function, seconds)

    return asyncio.run(run())


def test_reducer_reports_missing_and_edited_file_until_it_is_there(method, reducer, monkeypatch):
    missing = on_knative(method.function, url=reducer)
    assert missing.reason is Reason.CUSTOM_METHOD_UNAVAILABLE
    assert "custom_methods/method.py" in missing.message
    assert "functions.image" in missing.message

    monkeypatch.setenv(FILE_VARIABLE, str(method.path))
    assert on_knative(method.function, url=reducer) is None

    method.path.write_text("raise SystemExit('must not run')")
    edited = on_knative(method.function, url=reducer)
    assert edited.reason is Reason.CUSTOM_METHOD_UNAVAILABLE
    assert "sha256" in edited.message


def test_reducer_reports_mistake(method, reducer, monkeypatch):
    monkeypatch.setenv(FILE_VARIABLE, str(method.path))
    failed = on_knative(replace(method.function, parameters={"normalize": True}), url=reducer)
    assert failed.reason is Reason.CUSTOM_METHOD_FAILED
    assert "method in method.py mixes columns" in failed.message


def test_method_does_not_change_name_of_service(method):
    pods = PodSettings("image")
    with_method = replace(FUNCTION, custom=method.function)
    assert service_name(with_method, pods) == service_name(FUNCTION, pods)


def test_check_outlasts_cold_start(method):
    assert on_knative(method.function, (404, b""), (503, b""), PASSED) is None


@pytest.mark.parametrize(
    ("response", "reason", "text"),
    [
        ((400, b'{"error": "task.round is missing"}'), Reason.FUNCTION_OUTDATED, "functions.image"),
        ((500, b'{"error": "OutOfMemory"}'), Reason.CUSTOM_METHOD_FAILED, "ran out of memory"),
        ((503, b""), Reason.FUNCTIONS_NOT_STARTING, "method in method.py"),
        ((200, b"<html>"), Reason.FUNCTIONS_NOT_STARTING, "invalid result"),
    ],
)
def test_only_a_confirmation_passes(method, response, reason, text):
    seconds = 0.1 if response[0] == 503 else 15
    failed = on_knative(method.function, response, seconds=seconds)
    assert failed.reason is reason
    assert text in failed.message


def lambda_error(kind):
    body = json.dumps({"errorType": kind, "errorMessage": "task.round is missing"}).encode()
    return 200, body, {"X-Amz-Function-Error": "Unhandled"}


@pytest.mark.parametrize(
    ("response", "reason", "text"),
    [
        (lambda_error("ContractError"), Reason.FUNCTION_OUTDATED, "lambda deploy"),
        (lambda_error("Runtime.OutOfMemory"), Reason.CUSTOM_METHOD_FAILED, "method in method.py"),
        (
            (200, CheckResult(False, "cannot\x1b read").to_json(), {}),
            Reason.CUSTOM_METHOD_UNAVAILABLE,
            "--function gradsharding-a --method method.py",
        ),
    ],
)
def test_lambda_failure_names_its_fix(method, fake, response, reason, text):
    fake.response = response
    failed = asyncio.run(check(LambdaPlatform("gradsharding-a"), method.function))
    assert failed.reason is reason
    assert text in failed.message
    assert failed.message.isprintable()
    assert len(fake.bodies) == 1
