"""An unset `maxConcurrency` follows from the platform in use and the address that functions get."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import manifest, spec, tensors, upload
from support.sliced_rounds import ON_LAMBDA, BilledPlatform

from gradsharding._coordinator.execution.functions import with_default_concurrency
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._tools.session.connections import open_buckets
from gradsharding.api.platforms import KNATIVE
from gradsharding.api.spec import parse_round
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.errors.reason import Reason

S3 = "https://s3.eu-west-1.amazonaws.com"
OTHER = "https://minio.example"
UNSET = ON_LAMBDA | {"maxConcurrency": None, "shards": None}


@pytest.fixture(autouse=True)
def aws(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "x")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "x")
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)


def limit(platform, store, flag=None, **function):
    """Open the store as `run --endpoint FLAG` does, which sends no request."""
    wanted = spec(store=store, function=UNSET | function)
    updates, _ = open_buckets(wanted, None, flag)
    resolved = with_default_concurrency(wanted, updates, platform.capabilities)
    assert resolved.digest() == wanted.digest()
    assert resolved.to_manifest() == wanted.to_manifest()
    return resolved.function.concurrency


@pytest.mark.parametrize(
    ("store", "flag", "expected"),
    [
        ({}, None, 128),
        ({"endpoint": S3}, None, 128),
        ({"endpoint": OTHER}, S3, 128),
        ({"endpoint": OTHER, "publicEndpoint": S3}, None, 128),
        ({"endpoint": OTHER}, None, 16),
        ({}, OTHER, 16),
        ({"publicEndpoint": OTHER}, None, 16),
        ({"endpoint": "https://minio.eu-west-1.elb.amazonaws.com"}, None, 16),
    ],
)
def test_lambda_is_wide_only_on_s3(store, flag, expected):
    assert limit(LambdaPlatform("f"), store, flag) == expected


def test_store_that_only_the_environment_names_is_not_s3(monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", OTHER)
    assert limit(LambdaPlatform("f"), {}) == 16


@pytest.mark.parametrize(
    "platform", [LocalPlatform, lambda: SimpleNamespace(capabilities=KNATIVE.capabilities)]
)
def test_other_platforms_stay_narrow_on_s3(platform):
    assert limit(platform(), {}) == 16


@pytest.mark.parametrize("own", [1, 16, 500])
def test_own_limit_applies(own):
    assert limit(LambdaPlatform("f"), {}, maxConcurrency=own) == own


def test_default_is_no_field_of_the_resource():
    with pytest.raises(ResourceError, match="defaultConcurrency"):
        parse_round(manifest(function={"defaultConcurrency": 128}))


@pytest.fixture
def file_on_s3(bucket, tmp_path):
    for seed in range(2):
        upload(bucket, f"{seed}.safetensors", tensors(seed, 100_000))
    path = tmp_path / "round.yaml"
    path.write_text(json.dumps(manifest(store={"publicEndpoint": S3}, function=UNSET)))
    return str(path)


@pytest.mark.parametrize(("kind", "expected"), [(BilledPlatform, 128), (InlinePlatform, 16)])
def test_run_takes_the_limit_of_the_platform_in_use(
    bucket,
    wired,
    command,
    file_on_s3,
    kind,
    expected,
):
    prepared = []

    class Unusable(kind):
        async def prepare(self, function):
            prepared.append(function.max_concurrency)
            raise RoundFailed(Reason.FUNCTION_NOT_FOUND, "nothing may be invoked")

    wired["open_platform"] = lambda *_: Unusable(bucket.origin)
    command("run", file_on_s3, "--no-wait")
    assert set(prepared) == {expected}


def test_plan_has_the_shards_of_the_wide_default(bucket, wired, command, file_on_s3):
    wired["tuning"] = replace(Tuning(min_part=bucket.store.min_part), slices=1)
    _, out, _ = command("plan", file_on_s3, "--json")
    assert 16 < json.loads(out)["shards"]["total"] <= 128
