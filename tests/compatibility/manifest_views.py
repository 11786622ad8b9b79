"""A series whose sites hold URL files: each round's list of readers, and each site's views."""

from compatibility.federations import MEMBERS, Recording
from compatibility.replay_store import ReplayStore
from compatibility.scenarios import series_of


def view_key(number, site):
    return f"out/{number}/model.safetensors.views/{site}.view"


def record(release):
    """Save the series in round 2, whose readers are listed, and again when it has finished."""
    series = series_of(2)
    series["spec"]["template"]["updates"] |= {"minCount": len(MEMBERS), "maxCount": len(MEMBERS)}
    with ReplayStore() as store:
        recording = Recording(release, store, "viewed")
        recording.define(series)
        for site in MEMBERS:
            folder = recording.sites / site
            recording.command("upload-urls", recording.file, site, "--dir", folder)
            # ``sites.py`` passes the file of this name as ``urls``, which takes both kinds.
            (folder / f"{site}.json").rename(folder / "invitation.json")
        return recording.play()
