"""Sites of this release and the last upload in parts through presigned URLs, and survive a restart."""

import json
import subprocess
import sys
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.cli_runner import CliRunner
from support.command_runs import Desk
from support.earlier_release import ROOT, export
from support.member_scenario import MODEL, PATIENCE
from support.sweeps import soak

from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import Store, UrlAccess, upload

MIB = 1 << 20
KEY = "1/north.safetensors"

# North is interrupted after its first part, resumes, and is restarted once more after its upload.
SITES = """
import contextlib, json, sys
release = sys.argv[1]
sys.path[:0] = [f"{release}/operator", f"{release}/reducer_image"]
from gradsharding import client
assert client.__file__.startswith(release)

def interrupt(done, total):
    if done:
        raise ZeroDivisionError

def upload(name, added, **options):
    site = client.Federation(urls=f"{name}.json")
    site.wait(poll_seconds=0.1, timeout_seconds=60)
    site.download(f"{name}.safetensors")
    weights = client.load(f"{name}.safetensors")["w"]
    return site.upload({"w": weights + added}, num_examples=1, **options)

with contextlib.suppress(ZeroDivisionError):
    upload("north", 1, parallel=1, progress=interrupt)
resumed = upload("north", 1)
upload("north", 100)
south = upload("south", 3)
print(json.dumps([resumed.bytes - resumed.bytes_sent, resumed.etag[-2:], south.etag[-2:]]))
"""


@pytest.mark.parametrize("release", ["last", soak("current")])
def test_invited_sites_upload_in_parts(desk, tmp_path_factory, release):
    source = ROOT
    if release != "current":
        folder = tmp_path_factory.mktemp("release")
        source = export(folder, "operator", "reducer_image")
    initial = {"w": np.zeros(12 << 20, np.float32)}
    desk.bucket.put(MODEL.format(round=0), safetensors.numpy.save(initial))
    runner = CliRunner(desk, {})
    runner.apply([{"name": "north"}, {"name": "south"}], 1, minCount=2)
    for name in ("north", "south"):
        runner.invite(name, desk.folder / f"{name}.json", 3600)

    runner.start()
    try:
        command = [sys.executable, "-c", SITES, source]
        printed = subprocess.check_output(command, cwd=desk.folder, timeout=PATIENCE)
        runner.wait_until_finished()
    finally:
        runner.kill()

    assert json.loads(printed) == [16 << 20, "-4", "-4"]
    model = safetensors.numpy.load(desk.bucket.get(MODEL.format(round=1)))
    assert (model["w"] == 2).all()


@pytest.fixture
def bucket(ceph, tmp_path):
    desk = Desk(ceph, tmp_path)
    yield desk.bucket
    ceph.remove_bucket(desk.name)


def interrupt_after_three_parts(done, total):
    if done >= 15 * MIB:
        raise InterruptedError


@pytest.mark.parametrize("has_retrained", [False, True])
def test_restarted_site_resumes_with_its_smaller_parts(ceph, bucket, has_retrained):
    """Ceph rejects a Complete that omits a stored part."""
    store = Store(ceph.endpoint, bucket.name, ceph.access_key, ceph.secret_key)
    request = UrlRequest([(1, bucket.name, "1/")], [], up_to=68 * MIB)
    urls = Issuer(store, timedelta(hours=1)).issue("north", request)
    update = {"w": np.arange(17 * MIB // 4, dtype=np.int32)}
    adapted = UrlAccess(urls, bucket.name)
    adapted.upload_limits.part_bytes = 5 * MIB
    with pytest.raises(InterruptedError):
        upload(
            update, adapted, KEY, num_examples=1, parallel=1, progress=interrupt_after_three_parts
        )
    if has_retrained:
        update["w"] += 1
    ceph.reset()

    upload(update, UrlAccess(urls, bucket.name), KEY, num_examples=1)

    sent = sum(request.size for request in ceph.requests)
    assert sent // MIB == (17 if has_retrained else 2)
    stored = safetensors.numpy.load(bucket.get(KEY))
    assert np.array_equal(stored["w"], update["w"])
