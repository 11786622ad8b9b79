"""``run`` reports an unusable platform before sites train, and outlasts a later outage."""

import json
from dataclasses import replace

import pytest
from support.inline_platform import InlinePlatform
from support.lambda_platform import fake  # noqa: F401 - a fixture
from support.round_kit import SOON
from support.series_kit import POINTER, fill, outputs, series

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
