"""A coordinator reads neither records nor the output's header if their ETags prove the content."""

import dataclasses

import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import (
    AT_ONCE,
    OUTPUT,
    assert_mean,
    document,
    make_round,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.rounds.state.output import expect_output

SHARDS = 3


@pytest.fixture
def updates(bucket):
    found = [(tensors(number, 6000), 10) for number in range(2)]
    for number, (values, examples) in enumerate(found):
        upload(bucket, f"{number}.safetensors", values, examples)
    return found


def run_and_list_requests(bucket, platform):
    requests = []
    bucket.store.before = lambda *request: requests.append(request)
    round_ = make_round(bucket, wait=False, spec=spec(function_shards=SHARDS))
    finished = run(round_, platform, pauses=AT_ONCE)
    return finished, list(requests)


def records_read(requests):
    return [key for operation, key in requests if operation == "get" and "/shards/" in key]


def after_completion(bucket, action):
    def after(operation, _key):
        if operation == "complete_upload":
            action()

    bucket.store.after = after


def test_responses_replace_the_records(bucket, platform, updates):
    finished, requests = run_and_list_requests(bucket, platform)
    assert finished.succeeded
    assert len(platform.tasks) == SHARDS
    assert records_read(requests) == []
    assert ("read", OUTPUT) not in requests
    assert_mean(bucket, updates)


def test_record_that_differs_from_its_response_is_read(bucket, updates):
    class Misreporting(InlinePlatform):
        async def invoke(self, task, attempt):
            result = await super().invoke(task, attempt)
            if task.shard != 1:
                return result
            parts = tuple(dataclasses.replace(part, sha256="0" * 64) for part in result.parts)
            return dataclasses.replace(result, parts=parts)

    finished, requests = run_and_list_requests(bucket, Misreporting(bucket.origin))
    assert finished.succeeded
    (key,) = records_read(requests)
    assert "/shards/1/" in key
    assert "0" * 64 not in [part["sha256"] for part in document(bucket)["parts"]]


def test_output_with_another_etag_is_identified_by_its_header(bucket, platform, updates):
    after_completion(bucket, lambda: bucket.put(OUTPUT, bucket.get(OUTPUT)))
    finished, requests = run_and_list_requests(bucket, platform)
    assert finished.succeeded
    assert ("read", OUTPUT) in requests
    assert document(bucket)["output"]["etag"] == bucket.stat(OUTPUT).etag


def test_output_that_is_replaced_after_its_completion_gets_no_manifest(bucket, platform, updates):
    after_completion(bucket, lambda: bucket.put(OUTPUT, b"another writer's model"))
    finished, _ = run_and_list_requests(bucket, platform)
    assert finished.reason == "OutputExists"
    assert bucket.get(OUTPUT + ".manifest.json") is None


def test_opaque_etags_of_parts_predict_nothing():
    assert expect_output({1: "not-an-md5"}, ("uid-1", 1, "digest")) is None
