"""A round succeeds when its requests lose their response or get a 503."""

import json
import os
import re
from functools import partial
from ipaddress import ip_network
from itertools import count

import numpy as np
import pytest
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.round_kit import manifest
from support.strict_s3 import AWS, Fault, StrictS3

from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._tools.session import connections
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring
from gradsharding.formats.serialize import to_safetensors

HOSTS = ip_network("127.1.0.0/16").hosts()
MEAN = [3.0] * 9
SLICES = 3
"""The requests of a round are divided among this many tests, to keep each one short."""
OPERATIONS = {
    "ListObjectsV2",
    "HeadObject",
    "GetObject",
    "PutObject",
    "DeleteObjects",
    "CreateMultipartUpload",
    "UploadPart",
    "CompleteMultipartUpload",
}

each_fault = pytest.mark.parametrize("fault", [Fault.LOSE_RESPONSE, Fault.UNAVAILABLE])


@pytest.fixture(scope="module")
def bucket(seaweedfs):
    bucket = seaweedfs.create_bucket("transient-faults")
    for client, value in enumerate((1, 2, 6)):
        body = to_safetensors({"w": np.full(9, value, np.float32)}, 7)
        bucket.put(f"updates/{client}.safetensors", body)
    return bucket


@pytest.fixture
def new_front(seaweedfs, monkeypatch):
    """Each front has its own origin, so that every round runs the preflight."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    return lambda: StrictS3(seaweedfs.endpoint, AWS, host=str(next(HOSTS)))


def run_round(bucket, front, folder):
    """Run a round with a new output key, and return the output's values."""
    prefix = f"{os.urandom(6).hex()}/"
    output = f"{prefix}model.safetensors"
    document = manifest()
    spec = document["spec"]
    spec["store"] = {"endpoint": front.endpoint}
    spec["updates"] |= {"bucket": bucket.name, "prefix": "updates/"}
    spec["output"] = {"bucket": bucket.name, "key": output}
    (folder / "round.yaml").write_text(json.dumps(document))
    wiring = Wiring(
        open_buckets=partial(connections.open_buckets, retry_policy=RetryPolicy(pause=0.001)),
        open_platform=lambda *_: InlinePlatform(front.endpoint),
        timing=Timing(ask_again=0.001, doubt=0.01),
    )
    assert main(["run", str(folder / "round.yaml"), "--no-wait"], wiring) == 0
    assert [info.key for info in bucket.list(prefix)] == [
        output + suffix for suffix in ("", ".manifest.json", ".views/.view")
    ]
    assert bucket.list_uploads(output) == []
    assert {request.operation for request in front.requests} >= OPERATIONS
    assert sum("/probe-" in request.key for request in front.requests) >= 8
    return safetensors.numpy.load(bucket.get(output))["w"].tolist()


def kind_of(request):
    """Identify a request by its operation and its key without numbers and random names."""
    return request.operation, re.sub(r"[0-9a-f]{8,}|\d+", "#", request.key)


@each_fault
def test_round_survives_one_fault_for_each_kind_of_request(bucket, new_front, tmp_path, fault):
    kinds = set()

    def is_first_of_its_kind(request):
        is_first = kind_of(request) not in kinds
        kinds.add(kind_of(request))
        return is_first

    with new_front() as front:
        injection = front.inject(fault, is_first_of_its_kind, count=None)
        assert run_round(bucket, front, tmp_path) == MEAN
    assert injection.hits == len({kind_of(request) for request in front.requests}) > len(OPERATIONS)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(SLICES))
@each_fault
def test_round_survives_one_fault_at_each_request(bucket, new_front, tmp_path, fault, first):
    for position in count(first, SLICES):
        with new_front() as front:
            seen = count()
            injection = front.inject(fault, lambda _, at=position, seen=seen: next(seen) == at)
            assert run_round(bucket, front, tmp_path) == MEAN, f"request {position}"
        if not injection.hits:
            break
    assert position > 20
