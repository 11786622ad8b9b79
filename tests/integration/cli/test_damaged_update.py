"""``run`` names an update that the store cannot serve, and goes on once it is deleted."""

import json
import os
import subprocess
import sys
import uuid

import pytest
from support.command_runs import MAIN, RUN
from support.e2e.waiting import wait_for
from support.round_kit import document
from support.series_kit import fill, series
from support.strict_s3 import AWS, Fault, StrictS3

DAMAGED = "digits/1/updates/2.safetensors"


def series_file(folder, endpoint, bucket):
    resource = series(rounds=1)
    template = resource["spec"]["template"]
    template["store"] = {"endpoint": endpoint}
    template["function"]["backoffLimit"] = 1
    for section in (template["updates"], template["output"], resource["spec"]["pointer"]):
        section["bucket"] = bucket.name
    path = folder / "series.yaml"
    path.write_text(json.dumps(resource))
    return path


@pytest.mark.soak  # the reducer's retries and the round's pause take a minute
@pytest.mark.parametrize("has_header", [False, True])
def test_deleting_the_named_update_frees_the_series(seaweedfs, tmp_path, has_header):
    bucket = seaweedfs.create_bucket(f"damaged-{uuid.uuid4().hex[:12]}")
    fill(bucket, rounds=[1])
    keys = {
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
    }
    log = tmp_path / "run.log"

    def is_damaged(request):
        if has_header and request.headers.get("Range", "bytes=0-").startswith("bytes=0-"):
            return False  # the coordinator accepts the update, and only the functions fail
        return request.key == DAMAGED and bucket.stat(DAMAGED) is not None

    with StrictS3(seaweedfs.endpoint, AWS) as front, log.open("w") as output:
        front.inject(Fault.INTERNAL_ERROR, is_damaged, count=None)
        path = series_file(tmp_path, front.endpoint, bucket)
        command = [sys.executable, "-c", MAIN + RUN, "run", str(path)]
        with subprocess.Popen(command, stdout=output, stderr=output, env=os.environ | keys) as run:
            try:
                wait_for("the advice", lambda: "delete it" in log.read_text(), 180)
                assert repr(DAMAGED) in log.read_text()
                bucket.delete([DAMAGED])
                assert run.wait(180) == 0, log.read_text()
            finally:
                run.kill()
    assert "X-Amz" not in log.read_text()
    manifest = document(bucket, "digits/1/model.safetensors.manifest.json")
    assert len(manifest["participants"]) == 2
