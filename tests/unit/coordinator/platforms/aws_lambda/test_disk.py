"""The ephemeral storage of a Lambda function whose round keeps its parts in files."""

import asyncio
import json
from dataclasses import replace

import pytest
from support.lambda_platform import CONFIGURATION, FUNCTION, TASK
from support.parts_in_files import with_files

from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.base import DiskFailed
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason


def run(function, *, only_check=False):
    async def once():
        platform = LambdaPlatform("reducer")
        try:
            await platform.check_usable(function)
            if not only_check:
                await platform.invoke(TASK, 1)
        finally:
            await platform.release()

    asyncio.run(once())


@pytest.mark.parametrize(
    ("configured", "size"), [({}, 512), ({"EphemeralStorage": {"Size": 600}}, 600)]
)
def test_storage_is_checked_before_any_invocation(fake, configured, size):
    fake.configuration = (200, json.dumps(CONFIGURATION | configured).encode(), {})
    run(with_files(FUNCTION, size), only_check=True)
    with pytest.raises(RoundFailed) as caught:
        run(with_files(FUNCTION, size + 1))
    assert caught.value.reason is Reason.FUNCTION_TOO_SMALL
    for text in (f"has {size} MB", f"--ephemeral-storage Size={size + 1} ", "memoryMiB to 720"):
        assert text in caught.value.message
    assert fake.bodies == []


def test_advice_stays_within_what_lambda_allows(fake):
    function = replace(FUNCTION, disk_mib=10_241, memory_mib_without_files=11_000)
    with pytest.raises(RoundFailed, match="another platform") as caught:
        run(function)
    assert "--ephemeral-storage" not in caught.value.message
    assert "11000" not in caught.value.message


def test_full_disk_names_its_remedies(fake):
    body = json.dumps({"errorType": "DiskFailure", "errorMessage": "only 3 MiB are free"})
    fake.response = (200, body.encode(), {"X-Amz-Function-Error": "Unhandled"})
    with pytest.raises(DiskFailed) as caught:
        run(with_files(FUNCTION, 500))
    for text in ("only 3 MiB are free", "--ephemeral-storage Size=1012 ", "memoryMiB to 720"):
        assert text in caught.value.detail
