"""``run`` reports an unusable platform before sites train, and outlasts a later outage."""

import asyncio
import json
from dataclasses import replace

import pytest
from support.inline_platform import InlinePlatform
from support.lambda_platform import FUNCTION, fake  # noqa: F401 - a fixture
from support.round_kit import SOON
from support.series_kit import POINTER, fill, outputs, series

from gradsharding._tools.session.connections import open_platform
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

LAMBDA = {"platform": "Lambda", "memoryMiB": 256, "lambda": {"functionName": "reducer"}}


@pytest.fixture
def file(bucket, tmp_path):
    fill(bucket)
    path = tmp_path / "series.yaml"
    resource = series(rounds=1, onRoundFailure="Skip", template={"function": LAMBDA})
    path.write_text(json.dumps(resource))
    return str(path)


def test_only_an_unfinished_series_needs_its_function(bucket, command, file, request):
    missing = (404, b"{}", {"x-amzn-ErrorType": "ResourceNotFoundException"})
    request.getfixturevalue("fake").configuration = missing
    status, out, _ = command("run", file, "--platform", "lambda", "--json")
    assert (status, json.loads(out)["reason"]) == (3, "FunctionNotFound")
    assert bucket.stat(POINTER) is None

    assert command("run", file)[0] == 0
    assert command("run", file, "--platform", "lambda")[0] == 0


def test_rounds_of_a_series_share_the_pause_between_wakes(bucket, wired, command, file, request):
    service = request.getfixturevalue("fake")
    opened = []

    def open_lambda_too(_label, *arguments):
        opened.append(open_platform("lambda", *arguments))
        return InlinePlatform(bucket.origin)

    async def wakes_after_work(first, second):
        async with first.turn("round"):
            pass
        await second.wake(replace(FUNCTION, at_once=1))
        async with second.turn("round"):  # which waits for the wakes
            pass
        await second.release()
        return len(service.bodies)

    wired["open_platform"] = open_lambda_too
    for _ in range(2):
        bucket.delete([info.key for info in bucket.list("")])
        fill(bucket)
        assert command("run", file)[0] == 0
    first, second, _, of_other_run = opened
    assert asyncio.run(wakes_after_work(first, second)) == 0
    assert asyncio.run(wakes_after_work(first, of_other_run)) == 1


def fail_invocations(bucket, wired, reason, count):
    def script(_task, number):
        if number <= count:
            raise RoundFailed(reason, "the cause")

    wired["open_platform"] = lambda *_: InlinePlatform(bucket.origin, script)
    wired["timing"] = replace(SOON, longest=0.02)


@pytest.mark.parametrize("reason", [Reason.CREDENTIALS_EXPIRED, Reason.NO_PROGRESS])
def test_round_outlasts_an_outage(bucket, wired, command, file, reason):
    fail_invocations(bucket, wired, reason, count=20)
    status, _, err = command("run", file)
    assert status == 0, err
    assert err.count(f"warning: {reason}: the cause") == 1
    manifest = bucket.get("digits/1/model.safetensors.manifest.json")
    assert 0 < manifest.count(b"the cause") < 20  # retries do not pile up


def test_failure_of_the_round_itself_is_skipped(bucket, wired, command, file):
    fail_invocations(bucket, wired, Reason.TASK_TOO_LARGE, count=1)
    assert command("run", file)[0] == 3
    assert outputs(bucket) == []
