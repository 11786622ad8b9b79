"""``report`` and ``watch`` on a series that goes back to an earlier model."""

import json
import re
from dataclasses import replace
from itertools import count

import pytest
from support.html_page import Page
from support.series_kit import POINTER, pointer
from support.watched_series import SITES, WatchedSeries

from gradsharding._coordinator.series.restart_record import restarts_key, write_restarts
from gradsharding._tools.reports.reader import execute_report
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.scalars import scalars_of
from gradsharding._tools.watching.watcher import Watcher
from gradsharding.api.restarts import Restart, Restarts
from gradsharding.api.series import ALL_DISCARDED
from gradsharding.cli.live import facts, view
from gradsharding.errors import StoreUnreachable


@pytest.fixture
def start(bucket, command, tmp_path, wired):
    wired["timing"] = replace(wired["timing"], shortest=0.001)
    return lambda **spec: WatchedSeries(bucket, command, tmp_path, **spec)


def runtime(series):
    return Runtime(open_buckets=lambda *_: (series.bucket, series.bucket))


def watcher(series):
    """Its file is a copy that is never edited, as when the series runs in a cluster."""
    file = SeriesFile({}, read_series(series.file), pytest.fail, pytest.fail)
    return Watcher(file, runtime(series))


def full_report(series):
    return execute_report(read_series(series.file), runtime(series))


def store_restart(series, restart):
    write_restarts(read_series(series.file), series.bucket, Restarts((restart,)))


def test_final_and_best_model_ignore_discarded_rounds(start, command, tmp_path):
    series = start(rounds=4, best={"metric": "loss", "mode": "Min"})
    series.play(1, 2, 3)
    series.discard(2)
    series.run(3)
    assert full_report(series).model == "digits/1/model.safetensors"
    series.upload(4, "east", "west", loss=0.875)
    result = series.run(4, ("east", "west"))
    report = json.loads(command("report", series.file, "--json")[1])
    assert [row["discarded"] for row in report["rounds"]] == [False, True, True, False]
    assert report["rounds"][3]["started_from"] == "digits/1/model.safetensors"
    assert report["best"] == result["best"]
    # The updates of the discarded round 2 scored the model that remains.
    assert (report["best"]["model"], report["best"]["value"]) == ("digits/1/model.safetensors", 0.5)
    ancestry = report["ancestry"]
    assert [(made["round"], made["parent"]) for made in ancestry["rounds"]] == [(1, None), (4, 1)]
    assert [made["round"] for made in ancestry["discarded"]] == [2, 3]
    assert ancestry["totals"]["east"] == {"rounds": 2, "examples": 20, "share": 0.5}
    out = command("report", series.file, "--html", str(tmp_path / "a.html"))[1]
    assert re.search(r"^2 discarded +1 +[0-9a-f]{12} ", out, re.MULTILINE)
    page = Page((tmp_path / "a.html").read_text())
    assert "discarded rounds 2-3" in page.text
    plotted = [text[:7] for text in page.text if "describes digits/" in text]
    assert plotted == ["round 1", "round 4"]


def test_entry_that_no_runner_has_applied_is_a_warning(start):
    series = start()
    series.play(1, 2)
    series.discard(2)
    report = full_report(series)
    assert report.model == "digits/2/model.safetensors"
    assert ["discardedRounds" in warning for warning in report.warnings] == [True]


def test_abandoned_round_does_not_count_even_if_it_finished(start, command):
    series = start(rounds=4, lateUpdates={"maxStaleness": 2})
    series.play(1, 2, 3)
    store_restart(series, Restart(4, 1, discarded=(2,), abandoned=(3,)))
    report = full_report(series)
    assert [one.state for one in report.rounds] == ["Succeeded", "Succeeded", "Abandoned", "Open"]
    assert report.model == "digits/1/model.safetensors"
    assert report.rounds[2].clients["east"].status == "Unused"
    assert {client.status for client in report.rounds[3].clients.values()} == {"Absent"}
    assert re.search(r"^3 abandoned ", command("report", series.file)[1], re.MULTILINE)


def test_report_says_that_no_round_remains(start, command, tmp_path):
    series = start(rounds=2)
    series.play(1, 2)
    store_restart(series, Restart(3, None, discarded=(1, 2)))
    assert full_report(series).model is None
    status, out, _ = command("report", series.file, "--html", str(tmp_path / "a.html"))
    assert (status, ALL_DISCARDED in out) == (0, True)


def test_discarded_first_round_descends_from_the_initial_model(start):
    series = start(rounds=2)
    series.play(1, 2)
    store_restart(series, Restart(3, None, discarded=(1, 2)))
    assert [made.parent for made in full_report(series).ancestry.discarded] == [None, 1]


def test_missing_remaining_model_is_a_warning(start, bucket):
    series = start()
    series.play(1, 2)
    store_restart(series, Restart(3, 1, discarded=(2,)))
    bucket.delete(["digits/1/model.safetensors"])
    assert ["digits/1/model" in warning for warning in full_report(series).warnings] == [True]


def test_damaged_record_is_an_error_instead_of_a_wrong_model(start, bucket, command):
    series = start()
    key = restarts_key(read_series(series.file))
    bucket.put(key, b"{")
    status, _, err = command("report", series.file)
    assert (status, key in err) == (2, True)


def test_watch_follows_the_store_back_and_keeps_its_exports(start):
    series = start(rounds=5, best={"metric": "loss", "mode": "Min"})
    series.play(1, 2)
    following = watcher(series)
    exported = set(scalars_of(following.poll().report))
    series.upload(3, "east")
    store_restart(series, Restart(4, 1, discarded=(2,), abandoned=(3,)))
    snapshot = following.poll()
    assert snapshot.report == full_report(series)
    said = dict(facts(snapshot))
    assert (said["round 2"], said["round 3"]) == ("discarded", "abandoned")
    assert said["went back"] == "discarded round 2; abandoned round 3"
    assert said["went back"] in view(snapshot, 0).plain
    scalars = set(scalars_of(snapshot.report))
    assert exported < scalars
    assert [(one.tag, one.step) for one in scalars - exported] == [("round/discarded", 2)]


def test_watch_notices_a_restart_despite_an_outage_at_any_request(start, bucket):
    series = start()
    series.play(1, 2)
    record = restarts_key(read_series(series.file))
    for failing in count():
        bucket.delete([record])
        following = watcher(series)
        following.poll()
        store_restart(series, Restart(3, 1, discarded=(2,)))
        requests = count()

        def fail_once(_operation, _key, requests=requests, failing=failing):
            if next(requests) == failing:
                raise StoreUnreachable("down")

        bucket.store.before = fail_once
        try:
            following.poll()
        except StoreUnreachable:
            assert following.poll().report == full_report(series)
        else:
            break
        bucket.store.before = lambda _operation, _key: None
    assert failing > 5


def test_watch_does_not_wait_for_the_evaluation_of_a_discarded_model(start, bucket):
    series = start(rounds=2, evaluation={"deadlineSeconds": 60})
    series.play(1, 2)
    series.record(1, **dict.fromkeys(SITES, 0.5))
    series.record(2)
    series.evaluate(2, "east", accuracy=0.1)
    bucket.put(POINTER, replace(pointer(bucket), evaluation="x/").to_json())
    following = watcher(series)
    assert not following.poll().has_ended
    store_restart(series, Restart(3, 1, discarded=(2,)))
    snapshot = following.poll()
    assert snapshot.has_ended
    assert [model.discarded for model in snapshot.report.evaluations] == [False, True]
