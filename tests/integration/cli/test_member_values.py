"""Each member's own values: their record, and what ``report`` and ``watch`` make of it."""

import json

import pytest
from support.html_page import Page
from support.round_kit import keys_under, spec
from support.watched_series import SITES, WatchedSeries

from gradsharding._coordinator.rounds.collection.config_files import copy_config
from gradsharding._tools.reports.reader import SeriesReader
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding.errors import StoreRefused, StoreUnreachable

RECORD = "digits/1/model.safetensors.sites.series.json"
LOSSES = {"east": 1.0, "north": 5.0, "west": 1.0}


@pytest.fixture
def start(bucket, command, tmp_path):
    def start(rounds=1, aggregation=None, updates=None, **fields):
        series = WatchedSeries(bucket, command, tmp_path, rounds, **fields)
        template = series._spec["template"]
        template["aggregation"] |= aggregation or {}
        template["updates"] |= updates or {}
        series.discard()  # writes the file
        return series

    return start


@pytest.fixture
def report(command):
    def report(series, *options):
        status, out, err = command("report", series.file, *options)
        assert status == 0, err
        return json.loads(out) if "--json" in options else out

    return report


def play(series, number, losses=LOSSES):
    for site, loss in losses.items():
        series.upload(number, site, loss=loss)
    series.run(number)


def test_report_and_watch_name_the_site_and_the_round(start, report, command, tmp_path):
    series = start(rounds=3)
    play(series, 1, dict.fromkeys(SITES, 1.0))
    play(series, 2)
    play(series, 3)
    document = report(series, "--json")
    assert document["rounds"][1]["sites"]["loss"]["sites"] == LOSSES
    assert document["outliers"] == [
        {"member": "north", "metric": "loss", "first_round": 2, "last_round": 3}
        | {"is_current": True, "has_worsened": True}
    ]
    page = tmp_path / "report.html"
    rows = [line for line in report(series, "--html", str(page)).splitlines() if line]
    north, *others = [row for row in rows if row.split()[0] in SITES]
    assert north.split()[:7] == ["north", "3/3", "3", "30", "33.3%", "5", "!"]
    assert "since round 2" in north
    assert len(others) == 2
    assert "svg" in Page(page.read_text()).tags
    assert 'lagging"><title>north</title>' in page.read_text()
    assert "north worse since round 2" in page.read_text()
    assert page.read_text().count('aria-label="loss by round') == 1
    assert "north worse since round 2" in command("watch", series.file)[1]


def test_manifest_has_no_value_of_a_member(start, bucket):
    play(start(), 1, {"east": 0.123456, "north": 0.25, "west": 0.75})
    assert b"0.123456" in bucket.get(RECORD)
    assert b"0.123456" not in bucket.get("digits/1/model.safetensors.manifest.json")


def test_record_is_not_copied_as_a_config_file(bucket):
    bucket.put("earlier/config.json", b"{}")
    bucket.put("earlier/model.safetensors.sites.series.json", b"{}")
    output = {"bucket": bucket.name, "key": "next/model.safetensors", "configFrom": "earlier/"}
    copied, warnings = copy_config(bucket, spec(output=output), ())
    assert (list(copied), warnings) == (["config.json"], ())


def test_retention_keeps_the_record(start, report, bucket):
    series = start(rounds=4, retention={"rounds": 2})
    for number in (1, 2, 3, 4):
        play(series, number)
    first = report(series, "--json")["rounds"][0]
    assert keys_under(bucket, "digits/1/updates/") == []
    assert (first["files"], first["sites"]["loss"]["sites"]) == ("Pruned", LOSSES)


def test_noise_stores_no_record_even_if_it_publishes_the_means(start, report, bucket, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_NOISE_SECRET", "0123456789abcdef" * 4)
    noise = {"weighting": "Uniform", "clipping": {"maxNorm": 1}, "noise": {"multiplier": 1}}
    series = start(aggregation=noise, updates={"metrics": "Always"})
    play(series, 1)
    assert "loss" in report(series, "--json")["rounds"][0]["metrics"]
    assert bucket.get(RECORD) is None


def test_metrics_never_stores_only_what_the_runner_measured(start, bucket):
    play(start(aggregation={"clipping": {"maxNorm": 1e6}}, updates={"metrics": "Never"}), 1)
    values = json.loads(bucket.get(RECORD))["values"]
    (row, *_) = json.loads(bucket.get("digits/1/model.safetensors.manifest.json"))["participants"]
    assert values == {"(norm)": dict.fromkeys(SITES, row["norm"])}


@pytest.mark.parametrize("error", [StoreRefused("denied"), StoreUnreachable("down")])
def test_round_succeeds_if_the_record_cannot_be_written(start, report, bucket, error):
    def refuse(operation, key):
        if (operation, key) == ("put", RECORD):
            raise error

    bucket.store.before = refuse
    series = start()
    play(series, 1)
    (first,) = report(series, "--json")["rounds"]
    assert (first["state"], first["sites"]) == ("Succeeded", {})


@pytest.mark.parametrize(
    ("change", "warns"),
    [({"model_etag": "other"}, 0), ({"version": 2}, 1), ({"values": {"loss": {"east": "x"}}}, 1)],
)
def test_foreign_or_damaged_record_is_not_shown(start, report, bucket, change, warns):
    series = start()
    play(series, 1)
    bucket.put(RECORD, json.dumps(json.loads(bucket.get(RECORD)) | change).encode())
    document = report(series, "--json")
    assert (document["rounds"][0]["sites"], len(document["warnings"])) == ({}, warns)


def test_watch_finds_a_record_that_follows_its_manifest(start, bucket):
    series = start(rounds=2)
    play(series, 1)
    body = bucket.get(RECORD)
    bucket.delete([RECORD])
    parsed = read_series(series.file)
    reader = SeriesReader(parsed, Runtime(open_buckets=lambda *_: (bucket, bucket)))
    assert reader.read().rounds[0].sites == {}
    bucket.put(RECORD, body)
    assert reader.update(parsed, None).rounds[0].sites["loss"].sites == LOSSES


def test_earlier_values_do_not_pass_for_those_of_a_round_without_a_record(start, report, bucket):
    series = start(rounds=2)
    play(series, 1)
    play(series, 2, dict.fromkeys(SITES, 1.0))
    bucket.delete([RECORD.replace("/1/", "/2/")])  # as with an earlier release's runner
    (north,) = [row for row in report(series).splitlines() if row.startswith("north")]
    assert north.split()[5] == "-"
    assert north.endswith("differs in round 1 (loss)")


def test_going_back_clears_the_mark_and_keeps_the_values(start, report):
    series = start(rounds=3)
    play(series, 1, dict.fromkeys(SITES, 1.0))
    play(series, 2)
    series.discard(2)
    play(series, 3, dict.fromkeys(SITES, 0.5))
    document = report(series, "--json")
    assert document["outliers"] == []
    assert document["rounds"][1]["sites"]["loss"]["sites"] == LOSSES


def test_late_update_has_its_values_in_the_round_that_used_it(start, report):
    series = start(rounds=2, lateUpdates={"maxStaleness": 2})
    series.play(1)
    series.upload(1, "north", loss=7.0)
    play(series, 2, {"east": 0.5, "west": 0.5})
    loss = report(series, "--json")["rounds"][1]["sites"]["loss"]
    assert (loss["sites"]["north"], loss["mean"]) == (7.0, 0.5)
