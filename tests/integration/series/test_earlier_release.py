"""Read the pointers of this release with the parser of an earlier one."""

import json
import subprocess
import sys

import pytest
from crd.manifests import keyed
from support.earlier_release import RELEASE, export
from support.memory_store import MemoryStore
from support.pointers import write_pointer
from support.series_kit import POINTER, series

from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import parse_series

REWRITE = """
import sys
sys.path[:0] = [f"{sys.argv[1]}/operator", f"{sys.argv[1]}/reducer_image"]
from gradsharding.api import pointer
from gradsharding.errors import ResourceError
assert pointer.__file__.startswith(sys.argv[1])
try:
    sys.stdout.buffer.write(pointer.Pointer.from_json(sys.stdin.buffer.read(), "here").to_json())
except ResourceError as error:
    print(error)
"""


@pytest.fixture(scope="module")
def rewritten(tmp_path_factory):
    return rewriter(tmp_path_factory.mktemp("release"), RELEASE)


def rewriter(folder, release):
    """Parse and serialize a pointer with the release's code; return the bytes or its error."""
    root = export(folder, "operator", "reducer_image", release=release)
    command = [sys.executable, "-c", REWRITE, root]
    return lambda body: subprocess.run(command, input=body, capture_output=True, check=True).stdout


def published(**changes):
    template = {"aggregation": {"method": "FedAdam", "buffers": ["*.ema"]}}
    if "members" in changes:
        template["updates"] = series()["spec"]["template"]["updates"] | {"maxCount": None}
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        bucket.put("digits/0.safetensors", b"model")
        spec = parse_series(series(template=template, **changes))
        write_pointer(bucket, spec, SeriesState.COLLECTING, 1, None, 9.0)
        return bucket.get(POINTER)


def test_uncompressed_pointer_is_byte_identical(rewritten):
    body = published()
    assert json.loads(body)["version"] == 1
    assert rewritten(body) == body


def test_release_rejects_secure_pointer(rewritten):
    body = published(secureAggregation={"id": "3f2a"}, members=keyed(3))
    assert json.loads(body)["buffers"] == ["*.ema"]
    assert "has version 4, and this release reads 1" in rewritten(body).decode()


def test_first_secure_release_reads_old_roster_and_asks_for_upgrade_at_new_one(tmp_path):
    rewritten = rewriter(tmp_path, "db02e346")
    old = published(secureAggregation={"id": "3f2a"}, members=keyed(3))
    assert rewritten(old) == old
    new = published(secureAggregation={"id": "3f2a", "modelDigest": "0a" * 32}, members=keyed(3))
    message = rewritten(new).decode()
    assert "version 5" in message
    assert "Upgrade gradsharding" in message


def test_release_rejects_compressed_pointer(rewritten):
    body = published(compression="Int8")
    assert json.loads(body)["buffers"] == ["*.ema"]
    message = rewritten(body).decode()
    assert message.startswith("here ")
    assert "has version 2, and this release reads 1" in message


def test_release_without_int1_asks_for_upgrade(tmp_path):
    message = rewriter(tmp_path, "bfc6f79a")(published(compression="Int1")).decode()
    assert "version 6" in message
    assert "Upgrade gradsharding" in message
