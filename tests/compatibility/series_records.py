"""Series that store the rarer records: restarts, early finishes, expiry marks and notices."""

import json
import time

from compatibility.federations import MEMBERS, PATIENCE, POINTER, Recording, with_members
from compatibility.replay_store import ReplayStore

ROUNDS = 9
MARKS = f"{POINTER}.access/.expired.json"
NOTICE = "updates/1/.secure/notices/east.json"
LEAVING_SITE = """
import sys
from pathlib import Path
from gradsharding.client import Federation
folder = Path(sys.argv[1])
secure = {"identity": folder / "site.key", "roster": sys.argv[2]}
with Federation(urls=folder / "invitation.json", state_dir=folder / "state", **secure) as site:
    site.wait(timeout_seconds=120, poll_seconds=0.05)
    site.leave_round()
"""


def steered_series(**spec):
    return with_members(
        [{"name": name} for name in MEMBERS],
        rounds=ROUNDS,
        evaluation={"deadlineSeconds": 600},
        best={"metric": "loss", "mode": "Min", "patience": 2},
        trainerSettings={"rate": 0.5},
        **spec,
    )


def record_steered(release):
    """Record a series that discards round 1, abandons round 2, and later runs out of patience."""
    with ReplayStore() as store:
        recording = Recording(release, store, "steered")
        recording.define(steered_series())
        for member in MEMBERS:
            recording.invite(member)
        with recording.runner():
            recording.take_part(1)
            recording.wait_for_round(2)
        recording.define(steered_series(discardedRounds=[1]))
        with recording.runner() as runner:
            recording.wait_for_round(3)
            recording.wait_for_key(r"out/3/.*deadline\.json")
            saved = recording.save("restarted")
            recording.take_part(ROUNDS)
            assert runner.wait(PATIENCE) == 0
        return saved | {"final": store.save()}


def record_absent(release):
    """Record a secure round that east has left, and for which north's invitation has expired."""
    with ReplayStore() as store:
        recording = Recording(release, store, "absent")
        recording.define_secure()
        recording.invite("east")
        recording.invite("west-coast")
        invitation = json.loads(recording.invite("north", "--hours", "0.01"))
        fingerprint = recording.command("roster", recording.file)["fingerprint"]
        time.sleep(max(0, invitation["expires"] + 1 - time.time()))
        with recording.runner():
            recording.wait_for_key(MARKS)
            left = release.execute("-c", LEAVING_SITE, recording.sites / "east", fingerprint)
            assert left.returncode == 0, left.stderr
            recording.wait_for_key(NOTICE)
            return recording.save("left")
