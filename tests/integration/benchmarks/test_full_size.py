"""Check that the ``full_size`` benchmark accepts a real round's output, and no damaged one."""

from dataclasses import replace

import pytest
from harness.layouts import decoder
from suites.full_size.checkpoints import OUTPUT, UPDATES, Checkpoints
from suites.full_size.main import LAYERS, llama, round_resource
from suites.full_size.values import BLOCK_ELEMENTS, WEIGHTS

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.sdk import run_round

pytestmark = [pytest.mark.server, pytest.mark.xdist_group("full_size")]

LAYOUT = replace(decoder(2, width=256, inner=700, words=4096), dtype="BF16")
BLOCK = 2 * BLOCK_ELEMENTS
FILE = "model-00001-of-00003.safetensors"


@pytest.fixture(scope="module")
def bucket(seaweedfs):
    name = "full-size"
    seaweedfs.create_bucket(name)
    keys = static(seaweedfs.access_key, seaweedfs.secret_key)
    yield S3Bucket.connect(seaweedfs.endpoint, name, "us-east-1", keys)
    seaweedfs.remove_bucket(name)


@pytest.fixture(scope="module")
def checkpoints(seaweedfs, bucket):
    made = Checkpoints(bucket, LAYOUT)
    for site in WEIGHTS:
        made.upload(site)
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
        environment.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
        run_round(round_resource(seaweedfs.endpoint, bucket.name))
    return made


@pytest.fixture
def output(checkpoints, bucket):
    """The bytes of the output's first file, which is restored after the test."""
    original = bucket.get(OUTPUT + FILE)
    yield bytearray(original)
    bucket.put(OUTPUT + FILE, original)


def assert_rejected(checkpoints, bucket, body):
    bucket.put(OUTPUT + FILE, bytes(body))
    with pytest.raises(SystemExit, match=FILE):
        checkpoints.check_output()


def test_default_model_has_the_size_of_llama_2_7b():
    assert llama(LAYERS).elements == 6_738_415_616


def test_every_element_of_a_real_round_matches(checkpoints):
    assert checkpoints.check_output() == LAYOUT.elements


def test_lowest_bit_of_the_last_element_is_checked(checkpoints, bucket, output):
    output[-2] ^= 1
    assert_rejected(checkpoints, bucket, output)


@pytest.mark.parametrize("shift", [2, BLOCK, 8 * BLOCK], ids=["element", "block", "tensor"])
def test_misplaced_range_is_rejected(checkpoints, bucket, output, shift):
    output[BLOCK : BLOCK + 64] = output[BLOCK + shift : BLOCK + shift + 64]
    assert_rejected(checkpoints, bucket, output)


def test_wrong_shape_is_rejected(checkpoints, bucket, output):
    assert_rejected(checkpoints, bucket, output.replace(b"[4096,256]", b"[256,4096]"))


@pytest.mark.parametrize("site", WEIGHTS)
def test_copy_of_an_update_is_rejected(checkpoints, bucket, output, site):
    assert_rejected(checkpoints, bucket, bucket.get(f"{UPDATES}{site}/{FILE}"))
