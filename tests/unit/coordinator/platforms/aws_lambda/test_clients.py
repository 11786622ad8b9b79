"""Concurrent rounds share a boto3 client, which the credentials of their requests reveal."""

import asyncio

import pytest
from support.lambda_platform import FUNCTION, RESULT, TASK

from gradsharding._coordinator.platforms.aws_lambda.clients import SharedClients
from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding.errors import RoundFailed


@pytest.mark.parametrize(
    ("first_round", "key"), [("running", "x"), ("finished", "renewed"), ("refused", "renewed")]
)
def test_client_is_shared_while_in_use_and_accepted(fake, monkeypatch, first_round, key):
    async def run():
        clients = SharedClients()
        first = LambdaPlatform("gradsharding-f", clients=clients)
        second = LambdaPlatform("gradsharding-f", clients=clients)
        await first.prepare(FUNCTION)
        if first_round == "finished":
            await first.release()
        if first_round == "refused":
            fake.response = (403, b"{}", {"x-amzn-ErrorType": "ExpiredTokenException"})
            with pytest.raises(RoundFailed):
                await first.invoke(TASK, 1)
            fake.response = (200, RESULT, {})
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "renewed")
        await second.prepare(FUNCTION)
        await first.release()
        await second.invoke(TASK, 1)
        await second.release()

    asyncio.run(run())
    assert f"Credential={key}/" in fake.headers[-1]["Authorization"]


def test_new_round_does_not_fail_for_the_expired_credentials_of_another(fake, monkeypatch):
    async def run():
        clients = SharedClients()
        first = LambdaPlatform("gradsharding-f", clients=clients)
        second = LambdaPlatform("gradsharding-f", clients=clients)
        await first.prepare(FUNCTION)
        fake.expired_key = "x"
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "renewed")
        await second.prepare(FUNCTION)
        await second.invoke(TASK, 1)
        await first.release()
        await second.release()

    asyncio.run(run())
    assert "Credential=renewed/" in fake.headers[-1]["Authorization"]
