"""``watch``, and the evaluations and late updates in reports."""

import json
import sys
from dataclasses import replace

import pytest
from support.html_page import Page
from support.series_kit import POINTER, pointer
from support.watched_series import SITES, WatchedSeries

from gradsharding._tools.reports.reader import execute_report
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.watcher import Watcher
from gradsharding.api.pointer import SeriesState
from gradsharding.cli.live import view
from gradsharding.cli.reports.evaluations import lagging
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding.sdk import SiteMetric

EVALUATED = {"evaluation": {"deadlineSeconds": 60}, "best": {"metric": "accuracy", "mode": "Max"}}
LATE = {"lateUpdates": {"maxStaleness": 2, "exponent": 1}}


@pytest.fixture
def start(bucket, command, tmp_path, wired):
    wired["timing"] = replace(wired["timing"], shortest=0.001)
    return lambda **spec: WatchedSeries(bucket, command, tmp_path, **spec)


def runtime(series):
    return Runtime(open_buckets=lambda *_: (series.bucket, series.bucket))


def watcher(series):
    file = SeriesFile(series.file, read_series(series.file), pytest.fail, pytest.fail)
    return Watcher(file, runtime(series))


def full_report(series):
    return execute_report(read_series(series.file), runtime(series))


def requests_of(bucket, action):
    seen = []
    bucket.store.before = lambda op, key: seen.append(op)
    action()
    bucket.store.before = lambda op, key: None
    return seen


def republish(bucket, **changes):
    bucket.put(POINTER, replace(pointer(bucket), **changes).to_json())


def between_polls(bucket, *actions):
    """Run the next action whenever a poll reads the pointer, and fail if polls go on after all."""
    left = [*actions, *[lambda: None] * 20]

    def hook(op, key):
        if key == POINTER:
            bucket.store.before = lambda op, key: None
            try:
                left.pop(0)()
            finally:
                bucket.store.before = hook

    bucket.store.before = hook


def fail_with(error):
    def fail(*_):
        raise error

    return fail


def test_poll_only_reads_and_its_requests_do_not_grow_with_the_series(start, bucket):
    series, costs = start(rounds=10, **EVALUATED), []  # the last round needs one request less
    following = watcher(series)
    for numbers in (range(1, 5), range(5, 9)):
        series.play(*numbers)
        for number in numbers:
            series.record(number)  # a stopped runner leaves all of them open
        following.poll()
        costs.append(sorted(requests_of(bucket, following.poll)))
    assert costs[0] == costs[1]
    assert set(costs[0]) <= {"get", "list", "stat", "read"}


def test_polls_agree_with_a_full_report(start):
    series = start(rounds=5, evaluation={"deadlineSeconds": 60})
    following = watcher(series)
    for number in range(1, 5):
        series.play(number)
        series.record(number)
        assert following.poll().report == full_report(series)
        series.upload(number, "north")
        series.evaluate(number, "east", accuracy=0.5)
        assert following.poll().report == full_report(series)
        series.record(number, east=0.5, west=0.7)


def test_polls_follow_retention(start):
    series = start(rounds=7, retention={"rounds": 2})
    series.play(1, 2, 3, 4)
    following = watcher(series)
    following.poll()
    series.play(5, 6)
    files = [one.files for one in following.poll().report.rounds]
    assert files == ["Pruned"] * 4 + ["Kept", "Kept", None]


def test_poll_recovers_from_an_outage_at_any_request(start, bucket):
    series = start(**EVALUATED)
    series.play(1)
    followers = [watcher(series) for _ in range(60)]
    for one in followers:
        one.poll()
    series.play(2)
    series.record(1, east=0.5)
    series.record(2)
    expected, count = full_report(series), len(requests_of(bucket, followers.pop().poll))
    for index in range(count):
        hooks = iter([lambda: None] * index)
        fail = fail_with(StoreUnreachable("down"))
        bucket.store.before = lambda op, key, hooks=hooks, fail=fail: next(hooks, fail)()
        with pytest.raises(StoreUnreachable):
            followers[index].poll()
        bucket.store.before = lambda op, key: None
        assert followers[index].poll().report == expected


def test_deleted_rounds_disappear(start, bucket):
    series = start()
    series.play(1, 2)
    following = watcher(series)
    following.poll()
    bucket.delete([POINTER, *(one.key for one in bucket.list("digits/2/"))])
    assert [one.state for one in following.poll().report.rounds] == ["Succeeded", "Open"]


def test_prints_each_change_once_through_an_outage_until_the_evaluations_are_frozen(
    start, bucket, command, tmp_path
):
    series = start(rounds=1, **EVALUATED)
    series.play(1)
    republish(bucket, evaluation=f"{POINTER}.evaluations/1/")
    page, pages = tmp_path / "report.html", []
    between_polls(
        bucket,
        lambda: None,
        lambda: pages.append(page.open()),
        fail_with(StoreUnreachable("down")),
        lambda: series.record(1),
        lambda: series.evaluate(1, "east", accuracy=0.9),
        lambda: series.record(1, east=0.9, north=0.3),
    )
    status, out, err = command("watch", series.file, "--html", str(page))
    assert status == 0, err
    lines = [line.split(" ", 1)[1] for line in out.splitlines()]
    assert len(lines) == len(set(lines))
    assert lines[1] == "series digits: finished, waiting for evaluations"
    assert "accuracy mean 0.6, worst 0.3 (north); none from 'west'" in lines[2]
    assert lines[-1] == "series digits: finished"
    with pages[0] as first:  # a reader keeps the page that it opened
        assert ("http-equiv", "refresh") in Page(first.read()).attributes
    assert ("http-equiv", "refresh") not in Page(page.read_text()).attributes
    assert not list(tmp_path.glob(".*"))


def test_failed_series_ends_the_watch(start, bucket, command):
    series = start(**EVALUATED)
    for site in SITES:
        bucket.put(f"digits/1/updates/{site}.safetensors", b"not a model")
    assert command("run", series.file)[0] == 3
    status, out, _ = command("watch", series.file)
    assert (status, "QuorumNotMet" in out) == (3, True)


@pytest.mark.parametrize("error", [StoreUnreachable("down"), StoreRefused("denied")])
def test_first_poll_reports_a_store_error(start, bucket, command, error):
    series = start()
    bucket.store.before = fail_with(error)
    assert command("watch", series.file)[0] == 4


@pytest.mark.parametrize("extra", ["tensorboard", "mlflow"])
def test_missing_extra_is_named(start, command, tmp_path, monkeypatch, extra):
    monkeypatch.setitem(sys.modules, extra, None)
    status, _, err = command("watch", start().file, f"--{extra}", str(tmp_path / "runs"))
    assert (status, f".[{extra}]" in err) == (2, True)


def test_mlflow_is_imported_without_telemetry_and_with_a_short_timeout(
    start, command, tmp_path, monkeypatch
):
    (tmp_path / "mlflow.py").write_text(
        "import json, os, pathlib\n"
        "pathlib.Path(__file__).with_suffix('.json').write_text(json.dumps(\n"
        "    {name: value for name, value in os.environ.items() if name.startswith('MLFLOW_')}\n"
        "))\n"
        "raise ModuleNotFoundError(name='mlflow')\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    expected = {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_HTTP_REQUEST_TIMEOUT": "10"}
    for name in expected:
        monkeypatch.delenv(name, raising=False)
    command("watch", start().file, "--mlflow", str(tmp_path / "runs"))
    assert expected.items() <= json.loads((tmp_path / "mlflow.json").read_text()).items()


def test_unwritable_page_fails_at_once(start, command, tmp_path):
    status, _, err = command("watch", start().file, "--html", str(tmp_path / "no" / "a.html"))
    assert (status, "a.html" in err) == (2, True)


def test_view_shows_the_time_left_and_each_member(start, bucket):
    series = start(**EVALUATED)
    series.play(1, north_is_absent=True)
    series.record(1, east=0.9, north=0.1, west=0.8)
    series.upload(2, "west")
    republish(bucket, state=SeriesState.COLLECTING, round=2, rounds=3, deadline=1090.0)
    lines = [line.split() for line in view(watcher(series).poll(), 1000.0).plain.splitlines()]
    assert " ".join(lines[0]) == "digits round 2 of 3 collecting 1 delivered, 2 needed 0:01:30 left"
    assert lines[-3:] == [
        ["east", "awaited", "used", "1", "0.9", "10"],
        ["north", "awaited", "absent", "-", "0.1", "!", "10"],
        ["west", "delivered", "used", "1", "0.8", "10"],
    ]


@pytest.mark.parametrize(
    ("metric", "worst", "mode"),
    [("accuracy", "north", "Max"), ("loss", "east", "Min"), ("drift", "north", None)],
)
def test_report_has_each_site_the_mean_and_the_worst(start, command, tmp_path, metric, worst, mode):
    series, sites = start(**EVALUATED), {"east": 1.0, "north": 0.125, "west": 0.75}
    series.play(1)
    series.record(1, metric, **sites)
    (row,) = json.loads(command("report", series.file, "--json")[1])["evaluations"]
    assert row["metrics"] == {metric: {"mean": 0.625, "worst": worst, "sites": sites, "mode": mode}}
    out = command("report", series.file, "--html", str(tmp_path / "a.html"))[1]
    assert f"{sites[worst]:g} ({worst})" in out
    page = Page((tmp_path / "a.html").read_text())
    marked = [f"{sites[worst]:g} !"] * 2 if mode else []
    assert [text for text in page.text if text.endswith(" !")] == marked


def test_small_differences_between_losses_are_not_marked():
    sites = {"east": 0.045, "north": 0.928, "south": 0.065, "west": 0.087}
    assert lagging(SiteMetric(0.28, "north", sites, "Min")) == {"north"}


def test_report_and_runner_agree_that_the_final_model_is_best(start, command):
    series = start(rounds=2, **EVALUATED)
    series.play(1, 2)
    series.record(1, east=0.5, north=0.5, west=0.5)
    for site in SITES:
        series.evaluate(2, site, accuracy=0.75)
    best = series.run(2, evaluates=True)["best"]
    assert best["model"] == "digits/2/model.safetensors"
    assert json.loads(command("report", series.file, "--json")[1])["best"] == best


@pytest.mark.parametrize("winner", [1, 2])
def test_report_marks_the_model_that_won_by_evaluation(start, command, tmp_path, winner):
    series, file = start(rounds=2, **EVALUATED), tmp_path / "report.html"
    series.play(1, 2)
    for number in (1, 2):
        series.record(number, **dict.fromkeys(SITES, 0.75 if number == winner else 0.5))
    out = command("report", series.file, "--html", str(file))[1]
    marked = [row.split()[0] for row in out.splitlines() if row[:1].isdigit() and "best" in row]
    assert marked == [str(winner)]
    before, _ = file.read_text().split('<circle class="best"')
    assert "0.75" in before.rpartition("<title>")[2]


def test_late_update_is_delivered_and_then_used_with_its_staleness(start, command):
    series = start(**LATE)
    series.play(1, north_is_absent=True)
    series.upload(1, "north")
    following = watcher(series)
    assert following.poll().report.rounds[1].clients["north"].status == "Waiting"
    series.upload(2, "east", "west")
    series.run(2)
    report = following.poll().report
    assert report == full_report(series)
    assert [one.clients["north"].status for one in report.rounds] == ["Late", "Used", "Absent"]
    late = report.to_dict()["rounds"][1]["late_updates"]
    assert late == {"north": {"origin": 1, "staleness": 1, "discount": 0.5}}
    assert "1 used with staleness 1" in command("report", series.file)[1]
    assert "staleness 1, discount 0.5" in command("report", series.file, "--round", "2")[1]
