"""A long sampled series with an evaluator: samples, sit-out notices, a summary and claims."""

from compatibility.federations import MEMBERS, PATIENCE, Recording, running, with_members
from compatibility.frozen import HERE
from compatibility.replay_store import ReplayStore

ROUNDS = 23
SAVED_ROUND = 22
SUMMARY = "out/summary/model.safetensors.series.json"
NAMESPACE = "frozen"
UID = "0b9c1c3e-5f0a-4d7e-9a51-6f1d2c8e7b40"


def sampled_series():
    trainers = [{"name": name} for name in ("east", "north", "south")]
    series = with_members(
        [*trainers, {"name": "west-coast", "role": "Evaluator"}],
        rounds=ROUNDS,
        sampling={"count": 2},
        evaluation={"deadlineSeconds": 600},
        best={"metric": "loss", "mode": "Min"},
        retention={"rounds": 6},
    )
    template = series["spec"]["template"]
    template["updates"]["minCount"] = 1
    template["aggregation"] = {}
    del template["output"]["statePrefix"]
    return series


def take_part(python, folder, first_round, last_round):
    command = [python, HERE / "sampled_sites.py", folder, str(first_round), str(last_round)]
    with running(*command) as sites:
        assert sites.wait(5 * PATIENCE) == 0


def record(release):
    """Save the series once it has a summary, and again at its end."""
    with ReplayStore() as store:
        recording = Recording(release, store, "sampled")
        (recording.sites / "south").mkdir()
        recording.define(sampled_series())
        for member in (*MEMBERS, "south"):
            recording.invite(member)
        release.call_adapter("claim", recording.file, NAMESPACE, UID)
        with recording.runner() as runner:
            take_part(release.python, recording.sites, 1, SAVED_ROUND - 1)
            recording.wait_for_round(SAVED_ROUND)
            recording.wait_for_key(SUMMARY)
            saved = recording.save("summarized")
            take_part(release.python, recording.sites, SAVED_ROUND, ROUNDS)
            assert runner.wait(PATIENCE) == 0
        # The states have every kind of document, and a log of 23 rounds would be large.
        return saved | {"documents": [], "final": store.save()}
