"""Sites of the supported releases follow a series with settings that goes back, without an upgrade."""

import json
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest
import safetensors.numpy
from support.cli_runner import CliRunner
from support.e2e.waiting import wait_for
from support.earlier_release import LAST_FOR_OLD_PYTHON, LAST_RELEASE, export
from support.member_scenario import MODEL, PATIENCE
from support.secure_kit import SERIES_ID, identity_of
from support.sweeps import soak
from support.unpinned_series import begin_unpinned

from gradsharding.api.series import load_series

NAMES = ("north", "south", "west")

# Each site is a thread that adds the round's number to the model. West is still training in round 3
# when the series goes back, and the others have delivered.
SITES = """
import json, pathlib, sys, time
from concurrent.futures import ThreadPoolExecutor
release, roster, *names = sys.argv[1:]
sys.path[:0] = [f"{release}/operator", f"{release}/reducer_image"]
from gradsharding import client
assert client.__file__.startswith(release)

def take_part(name):
    keys = {"identity": f"{name}.key", "roster": roster} if roster else {}
    site = client.Federation(urls=f"{name}.json", state_dir=name, **keys)
    starts = {}
    while True:
        pointer = site.wait(poll_seconds=0.1, timeout_seconds=60)
        site.download(f"{name}.safetensors")
        weights = client.load(f"{name}.safetensors")["w"]
        starts["final" if pointer.has_ended else pointer.round] = round(float(weights.mean()), 2)
        if pointer.has_ended:
            return starts
        if pointer.round == 3 and (name == "west" or roster):
            pathlib.Path(f"{name}.ready").touch()
            while site.poll().round == 3:
                time.sleep(0.1)
        try:
            site.upload({"w": weights + pointer.round}, num_examples=1)
        except client.TooLate:
            pass
        if pointer.round == 3:
            pathlib.Path(f"{name}.ready").touch()

with ThreadPoolExecutor(len(names)) as pool:
    print(json.dumps(list(pool.map(take_part, names))))
"""

SETTINGS = {"trainerSettings": {"lr": 1e-4}}
KINDS = {
    "plain": SETTINGS,
    "int8": SETTINGS | {"compression": "Int8"},
    "late": SETTINGS | {"lateUpdates": {"maxStaleness": 2}},
    "secure": {"secureAggregation": {"id": SERIES_ID}},
}


@pytest.fixture(scope="module", params=[LAST_RELEASE, LAST_FOR_OLD_PYTHON])
def release(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    return export(folder, "operator", "reducer_image", release=request.param)


@pytest.mark.parametrize(
    ("kind", "discarded"),
    [
        soak("plain", 2),
        ("int8", 2),
        pytest.param("int8", 3, marks=pytest.mark.soak),
        pytest.param("late", 2, marks=pytest.mark.soak),
        pytest.param("late", 3, marks=pytest.mark.soak),
        pytest.param("secure", 3, marks=pytest.mark.soak),
    ],
)
def test_earlier_sites_continue_from_the_remaining_model(desk, release, kind, discarded):
    initial = {"w": np.zeros((64, 256), np.float32)}
    desk.bucket.put(MODEL.format(round=0), safetensors.numpy.save(initial))
    members = [{"name": name} for name in NAMES]
    if kind == "secure":
        for member in members:
            identity = identity_of(member["name"])
            member["publicKey"] = identity.public_key
            (desk.folder / f"{member['name']}.key").write_bytes(identity.to_pem())
    runner = CliRunner(desk, dict(KINDS[kind]))
    runner.apply(members, 4, minCount=3)
    begin_unpinned(desk.bucket, runner.file)
    for name in NAMES:
        runner.invite(name, desk.folder / f"{name}.json", 3600)
    roster = load_series(runner.file.read_text(), "series.yaml").roster
    command = [sys.executable, "-c", SITES, release, roster.fingerprint if roster else "", *NAMES]

    with ExitStack() as stack:
        runner.start()
        stack.callback(runner.kill)
        sites = subprocess.Popen(command, cwd=desk.folder, stdout=subprocess.PIPE)
        stack.enter_context(sites)
        stack.callback(sites.kill)

        def are_ready():
            assert sites.poll() is None, runner.output()
            return len(list(desk.folder.glob("*.ready"))) == len(NAMES)

        wait_for("round 3", are_ready, PATIENCE)
        runner.kill()
        runner.changes["discardedRounds"] = [discarded]
        runner.apply(members, 4, minCount=3)
        runner.start()
        printed, _ = sites.communicate(timeout=PATIENCE)
        assert sites.returncode == 0, runner.output()
        runner.wait_until_finished()

    remaining = {2: 1, 3: 3}[discarded]
    expected = {"1": 0, "2": 1, "3": 3, "4": remaining, "final": remaining + 4}
    assert json.loads(printed) == [expected] * len(NAMES)
