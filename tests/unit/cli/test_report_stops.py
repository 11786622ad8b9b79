"""The method, an early finish and a pause, in the reports and the view."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from support.html_page import Page
from support.series_kit import POINTER, fill, pointer, series
from support.watched_series import WatchedSeries

from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.watcher import Watcher
from gradsharding.api.pointer import SeriesState
from gradsharding.cli.live import facts, view


def edit(file, **changes):
    document = json.loads(Path(file).read_text())
    document["spec"] |= changes
    Path(file).write_text(json.dumps(document))


def poll(bucket, file):
    runtime = Runtime(open_buckets=lambda *_: (bucket, bucket))
    return Watcher(SeriesFile({}, read_series(file), pytest.fail, pytest.fail), runtime).poll()


def renderings(bucket, command, file):
    page = Path(file).with_suffix(".html")
    yield command("report", file, "--html", str(page))[1]
    yield " ".join(Page(page.read_text()).text)
    snapshot = poll(bucket, file)
    yield view(snapshot, 0).plain
    yield str(list(facts(snapshot)))


def test_early_finish_is_explained_until_the_patience_is_raised(bucket, command, tmp_path):
    best = {"metric": "loss", "mode": "Min", "patience": 1}
    watched = WatchedSeries(bucket, command, tmp_path, rounds=5, best=best)
    for number in (1, 2):
        watched.upload(number, "east", "north", "west", loss=number)
    watched.run(5)
    for text in renderings(bucket, command, watched.file):
        assert "finished early" in text
        assert "spec.best.patience" in text
    report = json.loads(command("report", watched.file, "--json")[1])
    assert (report["state"], report["pause"]) == ("Finished", None)
    assert "round 2" in report["early_finish"]

    edit(watched.file, best=best | {"patience": 3})
    assert poll(bucket, watched.file).report.early_finish is None


@pytest.mark.parametrize("spec", [{}, {"pointer": None}])
def test_pause_is_explained(bucket, command, tmp_path, spec):
    watched = WatchedSeries(bucket, command, tmp_path, **spec)
    watched.play(1)
    edit(watched.file, suspend=True)
    for text in renderings(bucket, command, watched.file):
        assert "paused" in text
        assert "spec.suspend" in text
    report = json.loads(command("report", watched.file, "--json")[1])
    assert (report["state"], report["early_finish"]) == ("Unfinished", None)
    assert "round 2" in report["pause"]
    assert report["rounds"][-1]["clients"] == {}  # nobody is absent from a round that never started


def test_running_round_and_finished_series_are_not_paused(bucket, command, tmp_path):
    watched = WatchedSeries(bucket, command, tmp_path)
    watched.play(1)
    edit(watched.file, suspend=True, rounds=1)
    assert poll(bucket, watched.file).report.pause is None

    edit(watched.file, rounds=3)
    collecting = replace(pointer(bucket), state=SeriesState.COLLECTING, round=2, rounds=3)
    bucket.put(POINTER, collecting.to_json())
    assert poll(bucket, watched.file).report.pause is None


def test_report_names_the_method_as_it_ran(bucket, command, tmp_path):
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(series(rounds=1)))
    fill(bucket, rounds=(1,))
    assert command("run", str(file))[0] == 0
    file.write_text(file.read_text().replace("0.05", "0.5"))
    report = json.loads(command("report", str(file), "--json")[1])
    assert (report["method"], report["parameters"]["serverLearningRate"]) == ("FedAdam", 0.05)
    assert "FedAdam" in command("report", str(file))[1]
    assert "FedAdam" in command("report", str(file), "--round", "1")[1]
