"""The state folder of a client of a compressed series, saved between two rounds."""

import json
import subprocess

import numpy as np
from compatibility.replay_store import BUCKET, ReplayStore
from compatibility.scenarios import CREDENTIALS, compressed_series, on_store, update

ELEMENTS = 4096
"""Enough for a patch to be smaller than its model."""
SECOND_UPDATE = "updates/2/site.safetensors"
ONE_ROUND = f"""
import sys
from pathlib import Path
from gradsharding.client import Federation, Store
endpoint, folder = sys.argv[1], Path(sys.argv[2])
store = Store.from_environment(endpoint, "{BUCKET}")
federation = Federation(store, "latest.json", client="site", state_dir=folder / "state")
federation.wait(timeout_seconds=300, poll_seconds=0.05)
print(federation.download(folder / "model.safetensors").bytes_received)
federation.upload(folder / "trained.safetensors")
"""
SECOND_ROUND_OPENS = f"""
import sys
from gradsharding.client import Federation, Store
store = Store.from_environment(sys.argv[1], "{BUCKET}")
Federation(store, "latest.json", client="site").wait(timeout_seconds=300, poll_seconds=0.05)
"""


def trained(seed):
    """Return weights whose differences from the model vary, so that quantizing leaves a residual."""
    values = (np.arange(ELEMENTS) % 13 * seed / 11).astype("<f4").tobytes()
    return update(seed, ELEMENTS)[: -len(values)] + values


def take_part(python, store, folder, seed):
    """Take part in one round from a new process. Return the number of bytes downloaded."""
    (folder / "trained.safetensors").write_bytes(trained(seed))
    command = [python, "-c", ONE_ROUND, store.endpoint, folder]
    return int(subprocess.check_output(command, env=CREDENTIALS))


def record(release, compression="Int8"):
    """Save the folder and the store after round 1, and what the release does in round 2."""
    folder = release.scratch / f"client-{compression}"
    resource = release.scratch / "resource.yaml"
    series = compressed_series(2, clients=1, compression=compression)
    folder.mkdir()
    with ReplayStore() as store:
        store.put("base.safetensors", update(9, ELEMENTS))
        resource.write_text(on_store(series, store.endpoint))
        command = [release.python, "-m", "gradsharding", "run", resource]
        with subprocess.Popen(command, env=CREDENTIALS) as runner:
            take_part(release.python, store, folder, 1)
            release.execute("-c", SECOND_ROUND_OPENS, store.endpoint)
            runner.kill()
        assert json.loads(store.get("latest.json"))["round"] == 2
        files = [file for file in (folder / "state").rglob("*") if file.is_file()]
        return {
            "files": {file.relative_to(folder).as_posix(): file.read_bytes() for file in files},
            "store": store.save(),
            "downloaded": take_part(release.python, store, folder, 2),
            "update": store.get(SECOND_UPDATE),
        }
