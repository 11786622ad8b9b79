"""Read the pointers of this release with the parser of the last one."""

import json
import subprocess
import sys

import pytest
from compatibility.superset import restricted
from crd.manifests import keyed
from support.earlier_release import export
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
    """Parse and serialize a pointer with the release's code; return the bytes or its error."""
    root = export(tmp_path_factory.mktemp("release"), "operator", "reducer_image")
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


@pytest.mark.parametrize(
    ("changes", "version"),
    [
        ({}, 1),
        ({"compression": "Int8"}, 2),
        ({"lateUpdates": {"maxStaleness": 1}, "members": [{"name": name} for name in "abc"]}, 3),
        ({"secureAggregation": {"id": "3f2a"}, "members": keyed(3)}, 4),
        ({"secureAggregation": {"id": "3f2a", "modelDigest": "0a" * 32}, "members": keyed(3)}, 5),
        ({"compression": "Int1"}, 6),
    ],
)
def test_last_release_reads_each_kind_of_pointer(rewritten, changes, version):
    body = published(**changes)
    understood = json.loads(rewritten(body))
    assert understood["version"] == version
    assert restricted(json.loads(body), understood) == understood
