"""A series whose first round has renewed its deadline, because its members have sent nothing."""

import json
import time

from compatibility.federations import MEMBERS, PATIENCE, Recording, with_members
from compatibility.replay_store import ReplayStore


def waiting_series():
    series = with_members([{"name": name} for name in MEMBERS], onSilentMembers="Wait")
    series["spec"]["template"]["updates"]["deadlineSeconds"] = 2
    return series


def stored_renewals(store):
    """Return the count in the open round's deadline record, or 0 if it has none."""
    with store.lock:
        bodies = [
            found["body"] for key, found in store.objects.items() if key.endswith("/deadline.json")
        ]
    return max((json.loads(body).get("renewals", 0) for body in bodies), default=0)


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
