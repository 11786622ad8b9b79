"""A round that waits for Lambda uses credentials that were replaced meanwhile."""

import asyncio

import pytest
from support.lambda_platform import FUNCTION, RESULT, TASK

from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding.errors import RoundFailed


def test_prepare_reloads_refused_credentials(fake, monkeypatch):
    async def run():
        platform = LambdaPlatform("gradsharding-f")
        await platform.prepare(FUNCTION)
        fake.response = (403, b"{}", {"x-amzn-ErrorType": "ExpiredTokenException"})
        with pytest.raises(RoundFailed):
            await platform.invoke(TASK, 1)
        fake.response = (200, RESULT, {})
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "renewed")
        await platform.prepare(FUNCTION)
        await platform.invoke(TASK, 2)
        await platform.release()

    asyncio.run(run())
    assert "Credential=renewed/" in fake.headers[-1]["Authorization"]
