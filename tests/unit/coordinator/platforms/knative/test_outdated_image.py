"""Reports of a reducer image that is too old for a round."""

import asyncio

import pytest
from aiohttp import web
from support.knative_platform import world
from support.lambda_platform import TASK

from gradsharding._coordinator.platforms.base import FunctionFailed
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason


def failure(status, body):
    """Send a valid task to a function with a fixed response; return its name and the error."""

    async def respond(request):
        return web.Response(status=status, body=body)

    async def run():
        async with world(respond) as here:
            platform = await here.make()
            with pytest.raises((RoundFailed, FunctionFailed)) as caught:
                await platform.invoke(TASK, 1)
            return *here.api.services, caught.value

    return asyncio.run(run())


def test_outdated_image_fails_round_with_fix():
    service, error = failure(400, b'{"error": "task.future is not a field of version 1"}')
    assert error.reason is Reason.FUNCTION_OUTDATED
    for part in ("task.future", "functions.image", f"kubectl delete ksvc {service} -n ns"):
        assert part in str(error)


def test_bad_request_from_proxy_is_function_failure():
    _, error = failure(400, b"Bad Request")
    assert isinstance(error, FunctionFailed)
