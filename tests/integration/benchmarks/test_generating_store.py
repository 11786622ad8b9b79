"""Check that the generating store accepts a real round's output, and no wrong one."""

import io
from dataclasses import replace

import pytest
from harness.generating.checking import ComparedPart
from harness.generating.content import Content
from harness.generating.store import (
    MAX_PART_BYTES,
    MAX_PARTS,
    MIN_PART_BYTES,
    GeneratingStore,
    S3Error,
)
from harness.generating.workload import PERIOD, SHORT_PERIOD, UPDATES
from harness.layouts import decoder, small
from harness.real_models import Checkpoint, file_start
from harness.results import MICRO_RESULTS, read_json
from suites.full_size.generated import checked_elements
from support.generating_store import Workload, generating_bucket

from gradsharding._shared.store import Completion
from gradsharding.sdk import run_round

LAYOUT = replace(decoder(2, width=256, inner=700, words=32_000), dtype="BF16")
CHECKPOINT = Checkpoint(LAYOUT, max_file_bytes=20 << 20)
FILE = "model-00001-of-00002.safetensors"
KEY = f"model/{FILE}"
HEADER = file_start(CHECKPOINT.files[FILE])
PART = MIN_PART_BYTES


@pytest.fixture(scope="module")
def workload():
    return Workload(CHECKPOINT, sites=2)


@pytest.fixture
def served(workload):
    with generating_bucket(workload) as store_and_bucket:
        yield store_and_bucket


@pytest.fixture
def body(workload):
    """The right bytes of the output's first file."""
    expected = workload.outputs[KEY]
    return read(Content(HEADER, expected.cycle, expected.data))


def read(content):
    return bytearray(b"".join(content.pieces(0, content.size)))


def split(body, size=PART):
    return [bytes(body[start : start + size]) for start in range(0, len(body), size)]


def upload(bucket, parts):
    """Upload the parts of the first file, the last one first."""
    upload_id = bucket.create_upload(KEY)
    etags = {
        number: bucket.put_part(KEY, upload_id, number, part)
        for number, part in reversed(list(enumerate(parts, start=1)))
    }
    return bucket.complete_upload(KEY, upload_id, etags)


def assert_reported(served, parts):
    store, bucket = served
    assert upload(bucket, parts) is Completion.COMPLETED
    assert KEY in store.faults[0]
    assert KEY not in store.proven_bytes


def run(workload, bucket, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "any")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "keys")
    run_round(workload.resource({"endpoint": bucket.origin}, bucket.name, memoryMiB=128))


def test_every_element_of_a_real_round_matches(workload, served, monkeypatch):
    store, bucket = served
    run(workload, bucket, monkeypatch)
    assert checked_elements(workload, store, bucket) == LAYOUT.elements
    assert store.compared_bytes == LAYOUT.size


def test_every_element_of_many_f32_updates_matches(monkeypatch):
    layout = small()
    workload = Workload(Checkpoint(layout), sites=40, period=SHORT_PERIOD)
    with generating_bucket(workload) as (store, bucket):
        run(workload, bucket, monkeypatch)
        assert checked_elements(workload, store, bucket) == layout.elements


def test_model_and_state_of_a_real_adam_round_match(monkeypatch):
    workload = Workload(CHECKPOINT, sites=3, method="FedAdam")
    with generating_bucket(workload) as (store, bucket):
        run(workload, bucket, monkeypatch)
    assert store.problems() == []
    assert sorted(store.proven_bytes.values()) == [LAYOUT.size, 2 * LAYOUT.size, 2 * LAYOUT.size]


def test_missing_file_fails_the_benchmark(workload, served, body):
    store, bucket = served
    upload(bucket, split(body))
    assert store.faults == []
    assert store.proven_bytes == {KEY: len(body) - len(HEADER)}
    with pytest.raises(SystemExit, match="00002-of-00002"):
        checked_elements(workload, store, bucket)


def test_last_part_of_one_element_is_checked(served, body):
    store, bucket = served
    upload(bucket, split(body, len(body) - 2))
    assert KEY in store.proven_bytes
    bucket.delete([KEY])
    body[-2] ^= 1
    assert_reported(served, split(body, len(body) - 2))


@pytest.mark.parametrize("position", [len(HEADER), PART - 2, PART, PART + 64, PART + 300_000, -2])
def test_lowest_bit_of_one_element_is_reported(served, body, position):
    body[position] ^= 1
    assert_reported(served, split(body))


def test_swapped_parts_are_reported(served, body):
    first, second, third, *rest = split(body)
    assert_reported(served, [first, third, second, *rest])


def test_part_that_is_shifted_by_one_element_is_reported(served, body):
    first, _, *rest = split(body)
    assert_reported(served, [first, bytes(body[PART + 2 : 2 * PART + 2]), *rest])


def test_missing_period_is_reported(served, body):
    assert_reported(served, split(body[: -2 * PERIOD]))


def test_wrong_shape_is_reported(served, body):
    assert_reported(served, split(body.replace(b"[32000,256]", b"[256,32000]")))


def test_copy_of_an_update_is_reported(workload, served):
    assert_reported(served, split(read(workload.inputs[f"{UPDATES}site-00001/{FILE}"])))


def test_small_part_is_rejected(served, body):
    _, bucket = served
    assert upload(bucket, split(body, PART - 2)) is Completion.INVALID_PART


@pytest.mark.parametrize(
    ("number", "size", "code"),
    [(MAX_PARTS + 1, PART, "InvalidArgument"), (2, MAX_PART_BYTES + 1, "EntityTooLarge")],
)
def test_part_beyond_the_limits_is_rejected(served, number, size, code):
    store, _ = served
    with pytest.raises(S3Error, match=code):
        store.put_part(KEY, store.create_upload(KEY), number, io.BytesIO(), size)


def test_object_beyond_the_limit_is_rejected():
    class Unread:
        def compare(self, _body, size, _number):
            return ComparedPart(b"", size, b"", 0, None)

    store = GeneratingStore({}, {KEY: Unread()})
    upload_id = store.create_upload(KEY)
    etags = [
        (number, store.put_part(KEY, upload_id, number, io.BytesIO(), MAX_PART_BYTES))
        for number in range(1, 1026)
    ]
    with pytest.raises(S3Error, match="EntityTooLarge"):
        store.complete(KEY, upload_id, etags, {})


def test_page_says_beside_the_result_that_the_store_generates(render_run):
    (run_of_7b,) = read_json(MICRO_RESULTS / "full_size.json")
    run_of_7b["results"] |= {"period_elements": PERIOD, "store_cpu_seconds": 1.0}
    result, *_ = render_run("generated_round", run_of_7b).strip().splitlines()
    assert "generates the updates and checks the output instead of keeping it" in result
