"""Series whose first round has renewed its deadline, because members have sent nothing."""

import json
import time

from compatibility.federations import MEMBERS, PATIENCE, Recording, with_members
from compatibility.replay_store import ReplayStore
from compatibility.scenarios import series_of, update


def waiting_series():
    series = with_members([{"name": name} for name in MEMBERS], onSilentMembers="Wait")
    series["spec"]["template"]["updates"]["deadlineSeconds"] = 2
    return series


def stored_renewals(store, field="renewals"):
    """Return a count in the open round's deadline record, or 0 if it has none."""
    with store.lock:
        bodies = [
            found["body"] for key, found in store.objects.items() if key.endswith("/deadline.json")
        ]
    return max((json.loads(body).get(field, 0) for body in bodies), default=0)


def wait_for_renewals(store, count):
    deadline = time.monotonic() + PATIENCE
    while stored_renewals(store) < count:
        assert time.monotonic() < deadline
        time.sleep(0.05)


def record(release):
    """Save the series after two renewals, and the models that it gives once its sites return."""
    with ReplayStore() as store:
        recording = Recording(release, store, "silent")
        recording.define(waiting_series())
        for member in MEMBERS:
            recording.invite(member)
        with recording.runner() as runner:
            # A runner that ignores the record also counts to one.
            wait_for_renewals(store, 2)
            saved = recording.save("renewed")
            recording.take_part(2)
            assert runner.wait(PATIENCE) == 0
        return saved | {"final": store.save()}


def record_limited(release):
    """Save a round after two of its limited renewals, and the result once it has had the last.

    Two of three sites have responded, as many as ``minCount``, but one update is rejected.
    """
    series = series_of(2)
    series["spec"]["onSilentMembers"] = "Wait"
    series["spec"]["template"]["updates"] |= {"maxCount": 3, "deadlineSeconds": 2}
    with ReplayStore() as store:
        recording = Recording(release, store, "limited")
        recording.define(series)
        store.put("updates/1/north.safetensors", update(0))
        store.put("updates/1/east.safetensors", b"this is not a safetensors file")
        saved = {}

        def save_second_renewal(_key):
            if not saved and stored_renewals(store, "limited_renewals") == 2:
                saved.update(recording.save("renewed"))

        store.on_write = save_second_renewal
        status, answer = release.run(["run", str(recording.file)])
        assert saved, answer
        return saved | {"exit": status, "reason": answer["reason"]}
