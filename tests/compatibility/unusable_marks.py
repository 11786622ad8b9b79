"""A series with noise that retries a round, and lists the unusable update apart from its pointer."""

from compatibility.federations import MEMBERS, PATIENCE, Recording
from compatibility.replay_store import ReplayStore
from compatibility.scenarios import series_of, update

SPOILED = "updates/1/north.safetensors"
REPLACEMENT = update(7)


def noisy_series():
    series = series_of(1)
    series["spec"] |= {"onRoundFailure": "Retry", "retries": 1}
    template = series["spec"]["template"]
    template["updates"] |= {"minCount": len(MEMBERS), "maxCount": len(MEMBERS)}
    template["aggregation"] = {
        "weighting": "Uniform",
        "clipping": {"maxNorm": 1.5},
        "noise": {"multiplier": 1.0, "secretName": "noise"},
    }
    del template["output"]["statePrefix"]
    return series


def record(release):
    """Save the series while it waits for north to replace a NaN, and again when it has finished."""
    with ReplayStore() as store:
        recording = Recording(release, store, "unusable")
        recording.define(noisy_series())
        for seed, site in enumerate(MEMBERS):
            recording.command("upload-urls", recording.file, site, "--dir", recording.sites / site)
            store.put(f"updates/1/{site}.safetensors", update(seed))
        store.put(SPOILED, update(1, poisoned=True))
        with recording.runner() as runner:
            recording.wait_for_pointer_field("withheld")
            saved = recording.save("retried")
            store.put(SPOILED, REPLACEMENT)
            assert runner.wait(PATIENCE) == 0
        return saved | {"final": store.save()}
