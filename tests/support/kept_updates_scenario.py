"""A series with ``retention.updates`` gives the models of one without retention, for any runner.

North delivers in every round. South and west take turns to deliver one round late, so each round
has exactly the two updates that it needs, however slow the machine is. West runs the last release.
"""

import json
import subprocess
import sys
import threading
from contextlib import ExitStack

import safetensors.numpy
from support.e2e.waiting import wait_for
from support.earlier_release import export
from support.member_scenario import MODEL, PATIENCE, START, Site
from support.strict_s3 import Fault

LAST = 5
_SPEC = {
    "optimizer": {"method": "FedAdam"},
    "lateUpdates": {"maxStaleness": 1, "exponent": 1},
    "onSilentMembers": "Wait",
}
_PARTNERS = {1: ("south", 1), 2: ("west", 1), 3: ("south", 2), 4: ("west", 3), 5: ("south", 4)}
"""For each round, the second site and the round that it trained for."""
_KILLED_AFTER = 3
"""The first round after which updates expire."""


def compare(runner, front, bucket, folder, forget_series=lambda: None):
    """Play the series twice. ``front`` is the ``StrictS3`` through which the runner deletes."""
    python = _python_of_release(folder / "release")
    runner.changes = _SPEC
    _play(runner, bucket, folder / "all", python, lambda: None)
    expected = _outputs(bucket)
    assert len(expected) == 1 + 3 * LAST  # FedAdam has two vectors
    assert _rounds_with_updates(bucket) == [1, 2, 3, 4, 5]
    forget_series()
    bucket.delete([info.key for info in bucket.list("")])

    killed = threading.Event()

    def kill_at_deletion(request):
        if request.operation != "DeleteObjects" or b"/updates/" not in request.body:
            return False
        runner.kill()
        killed.set()
        return True

    def restart():
        assert killed.wait(PATIENCE)
        assert bucket.stat("sites/1/updates/north.safetensors") is not None
        runner.start()

    front.inject(Fault.UNAVAILABLE, kill_at_deletion)
    runner.changes = _SPEC | {"retention": {"updates": 1}}
    _play(runner, bucket, folder / "pruned", python, restart)
    # The last round has used an update of the round before it.
    wait_for("pruning", lambda: _rounds_with_updates(bucket) == [LAST - 1, LAST], PATIENCE)
    assert _outputs(bucket) == expected


def _python_of_release(folder):
    """Return a Python executable that imports the release."""
    export(folder, "operator", "reducer_image")
    python = folder / "python"
    path = f"{folder}/operator:{folder}/reducer_image:$PYTHONPATH"
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{path}" exec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    where = [python, "-c", "import gradsharding; print(gradsharding.__file__)"]
    assert subprocess.check_output(where, text=True).startswith(str(folder))
    return python


def _play(runner, bucket, folder, earlier_python, interrupt):
    folder.mkdir()
    pythons = {"north": sys.executable, "south": sys.executable, "west": earlier_python}
    sites = {name: Site(name, folder, str(python)) for name, python in pythons.items()}
    bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
    runner.apply(list(sites), LAST, deadlineSeconds=1)
    with ExitStack() as stack:
        stack.callback(lambda: print(runner.output(), *(site.log for site in sites.values())))
        for site in sites.values():
            stack.callback(site.kill)
            site.start()
            runner.invite(site.name, site.file, 900)
        runner.start()
        for number, (partner, origin) in _PARTNERS.items():
            sites["north"].wait_until_training(number)
            if number < LAST:
                sites[_PARTNERS[number + 1][0]].wait_until_training(number)
            sites["north"].release(number)
            sites[partner].release(origin)
            if number == _KILLED_AFTER:
                interrupt()
        runner.wait_until_finished()
    for number, partner in _PARTNERS.items():
        manifest = json.loads(bucket.get(MODEL.format(round=number) + ".manifest.json"))
        used = [(update["member"], update["origin"]) for update in manifest["participants"]]
        assert sorted(used) == [("north", number), partner]


def _outputs(bucket):
    """Return the bits of every model and state vector. Their headers name the run's own plan."""
    keys = [info.key for info in bucket.list("") if info.key.endswith(".safetensors")]
    files = {key: safetensors.numpy.load(bucket.get(key)) for key in keys if "/updates/" not in key}
    return {key: [tensor.tobytes() for tensor in file.values()] for key, file in files.items()}


def _rounds_with_updates(bucket):
    numbers = range(1, LAST + 1)
    return [number for number in numbers if list(bucket.list(f"sites/{number}/updates/"))]
