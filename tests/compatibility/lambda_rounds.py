"""What only Lambda stores: a round in slices, and series whose functions were woken."""

import time

from compatibility.federations import PATIENCE, Recording, running
from compatibility.frozen import releases_with
from compatibility.lambda_function import deployed, on_lambda
from compatibility.replay_store import ReplayStore
from compatibility.scenarios import on_store, round_of, series_of, update, updates

SLICED_UPDATES = 60
"""About the fewest updates of 4 MiB for which slices save enough time."""
SLICED_MODEL = "out/model.safetensors"
LAST_UPDATE = "updates/2/1.safetensors"
WOKEN = [
    (release, name)
    for name in ("lambda/woken.json", "lambda/woken-defaulted.json")
    for release in releases_with(name)
]


def record_sliced(release):
    """Save a round when its first slice is stored, when it is decided, and when it has ended."""
    resource = round_of(SLICED_UPDATES)
    resource["spec"]["function"] = on_lambda(128)
    states = {}
    with ReplayStore() as store, deployed(release.python, store) as function:

        def save_interruption(key):
            if "/slices/" in key and key.endswith(".json"):
                states.setdefault("slice-stored", without_updates(store.save()))
            elif key.endswith("/outcome.json"):
                states["decided"] = without_updates(store.save())

        for key, body in updates(SLICED_UPDATES, 1 << 20).items():
            store.put(key, body)
        inputs = store.save()["objects"]
        store.on_write = save_interruption
        file = release.scratch / "sliced.yaml"
        file.write_text(on_store(resource, store.endpoint))
        arguments = ["run", "--no-wait", "--platform", "lambda", str(file)]
        status, answer = release.run(arguments, AWS_ENDPOINT_URL_LAMBDA=function.url)
        assert status == 0, answer
        assert "slice-stored" in states, "the round was not sliced"
        return {
            "resource": file.read_text(),
            "updates": inputs,
            "states": states,
            "final": without_updates(store.save()),
            "tasks": [function.bodies[0], function.bodies[-1]],  # a slice and the join
        }


def without_updates(state):
    """Omit what each state would repeat."""
    objects = state["objects"].items()
    return state | {"objects": {key: found for key, found in objects if key.startswith("out/")}}


def record_woken(release, **settings):
    """Save a series of two sites while round 2 awaits an update, and once that round has a plan."""
    series = series_of(2)
    series["spec"]["template"]["function"] = on_lambda(256, **settings)
    with ReplayStore() as store, deployed(release.python, store) as function:
        recording = Recording(release, store, f"woken-{len(settings)}")
        recording.define(series)
        store.put("updates/1/0.safetensors", update(0))
        store.put("updates/2/0.safetensors", update(2))
        command = [release.python, "-m", "gradsharding", "run", "--platform", "lambda"]
        with running(*command, recording.file, AWS_ENDPOINT_URL_LAMBDA=function.url) as runner:
            wait_for_wake(function)
            store.put("updates/1/1.safetensors", update(1))
            recording.wait_for_key(r"out/2/.*deadline\.json")
            saved = recording.save("second-round-open")

            def save_plan(key):
                if key.endswith("/plan.json"):
                    recording.states["second-round-planned"] = store.save()

            store.on_write = save_plan
            store.put(LAST_UPDATE, update(3))
            assert runner.wait(PATIENCE) == 0
        return saved | {"final": store.save()}


def wait_for_wake(function):
    deadline = time.monotonic() + PATIENCE
    while not function.bodies:
        assert time.monotonic() < deadline
        time.sleep(0.05)
