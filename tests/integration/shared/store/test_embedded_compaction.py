"""The embedded store gives the space of deleted objects back."""

import io
import json
import os
import subprocess
import sys
import threading

from minio import Minio
from support.e2e.waiting import wait_for

from gradsharding._shared.store.embedded import EmbeddedStore

OBJECT_BYTES = 64 * 1024


def volume_bytes(directory):
    return sum(file.stat().st_size for file in directory.glob("data/trial_*.dat"))


def test_compaction_frees_deleted_objects_and_keeps_the_rest(tmp_path):
    bodies = {f"object-{number}": os.urandom(OBJECT_BYTES) for number in range(20)}
    keys = list(bodies)
    with EmbeddedStore.start(tmp_path) as store:
        bucket = store.create_bucket("trial")
        for key, body in bodies.items():
            bucket.put(key, body)
        bucket.delete(keys[3:])
        assert volume_bytes(tmp_path) > 20 * OBJECT_BYTES

        store.compaction.start(interval_seconds=0.1)
        wait_for("the compaction", lambda: volume_bytes(tmp_path) < 7 * OBJECT_BYTES, 90)

        def finishes_compact():
            store.compaction.finish()
            return volume_bytes(tmp_path) < 3 * OBJECT_BYTES

        store.compaction.stop()
        bucket.delete([keys[2]])
        wait_for("the last compaction", finishes_compact, 90)
        for key in keys[:2]:
            assert bucket.get(key) == bodies[key]
    assert "compaction" not in [thread.name for thread in threading.enumerate()]


def test_store_command_frees_deleted_objects(tmp_path):
    options = ["--dir", tmp_path, "--bucket", "trial", "--json"]
    command = [sys.executable, "-m", "gradsharding", "store", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            settings = json.loads(server.stdout.readline())
            client = Minio(
                settings.pop("endpoint").removeprefix("http://"), secure=False, **settings
            )
            client.put_object("trial", "update", io.BytesIO(os.urandom(OBJECT_BYTES)), OBJECT_BYTES)
            assert volume_bytes(tmp_path) > OBJECT_BYTES
            client.remove_object("trial", "update")
            wait_for("the compaction", lambda: volume_bytes(tmp_path) < OBJECT_BYTES, 90)
        finally:
            server.terminate()
