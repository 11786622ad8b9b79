"""A series without rounds, whose scores include a long list and a value that is not finite."""

from compatibility.federations import MEMBERS, PATIENCE, Recording, running, with_members
from compatibility.replay_store import ReplayStore

FIRST, LAST = MEMBERS[:-1], MEMBERS[-1:]
SITES = """
import math, sys
from pathlib import Path
from gradsharding.client import Federation, load
for name in sys.argv[2:]:
    folder = Path(sys.argv[1], name)
    with Federation(urls=folder / "invitation.json", state_dir=folder / "state") as site:
        site.wait(timeout_seconds=120, poll_seconds=0.05)
        model = load(site.download(folder / "model.safetensors").path)
        scores = {
            "loss": abs(float(model["bias"][0]) - len(name)),
            "dice": [label / (20 + len(name)) for label in range(20)],
            "distance": math.inf if name == "north" else len(name),
        }
        site.submit_evaluation(scores, num_examples=len(name))
"""


def score(python, folder, members):
    with running(python, "-c", SITES, folder, *members) as sites:
        assert sites.wait(PATIENCE) == 0


def record(release):
    """Save the series before the last member has scored, and at its end with its report."""
    series = with_members([{"name": name} for name in MEMBERS], rounds=0, evaluation={})
    with ReplayStore() as store:
        recording = Recording(release, store, "scored")
        recording.define(series)
        for member in MEMBERS:
            recording.invite(member)
        with recording.runner() as runner:
            score(release.python, recording.sites, FIRST)
            saved = recording.save("one-score-missing")
            score(release.python, recording.sites, LAST)
            assert runner.wait(PATIENCE) == 0
        report = recording.command("report", recording.file)
        return saved | {"final": store.save(), "report": report}
