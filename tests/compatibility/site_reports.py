"""A series with a record of each member's values, and status notices in its open round."""

from compatibility.federations import MEMBERS, Recording, with_members
from compatibility.replay_store import ReplayStore

LOSSES = {"east": 0.25, "north": 0.5, "west-coast": 0.75}
SITE = """
import sys
from pathlib import Path
from gradsharding.client import Federation, load
folder, action = Path(sys.argv[1]), sys.argv[2]
with Federation(urls=folder / "invitation.json", state_dir=folder / "state") as site:
    site.wait(timeout_seconds=120, poll_seconds=0.05)
    site.download(folder / "model.safetensors")
    if action == "crash":
        site.report_end(MemoryError())
    else:
        site.upload(load(folder / "model.safetensors"), num_examples=1, metrics={"loss": float(action)})
"""


def record(release):
    """Save the series once east has run out of memory in round 2."""
    with ReplayStore() as store:
        recording = Recording(release, store, "reported")
        recording.define(with_members([{"name": name} for name in MEMBERS]))
        for member in MEMBERS:
            recording.invite(member)

        def run_site(member, action):
            done = release.execute("-c", SITE, recording.sites / member, action)
            assert done.returncode == 0, done.stderr

        with recording.runner():
            for member, loss in LOSSES.items():
                run_site(member, str(loss))
            recording.wait_for_round(2)
            recording.wait_for_key(r".*\.sites\.series\.json")
            run_site("east", "crash")
            return recording.save("crashed")
