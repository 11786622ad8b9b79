"""Absent members in the results, warnings and reports of a series."""

import json
import re

import pytest
import safetensors.numpy
from support.round_kit import tensors
from support.series_kit import series

from gradsharding.formats.metadata.metrics import METRICS

NAMES = ("north", "south", "west")
TWO_OF_THREE = {"count": 2, "members": 3}


def deliver(bucket, number, name, **metrics):
    marks = {"num_examples": "10", METRICS: json.dumps(metrics)}
    body = safetensors.numpy.save(tensors(number, 400), marks)
    bucket.put(f"digits/{number}/updates/{name}.safetensors", body)


@pytest.fixture
def on_series(command, bucket, tmp_path):
    """Run a command on a series in which west never delivers, and return both of its streams."""
    bucket.put("digits/0.safetensors", safetensors.numpy.save(tensors(0, 400)))

    def run(name, *options, names=NAMES, rounds=1):
        document = series(
            rounds=rounds,
            members=[{"name": one} for one in names],
            best={"metric": "loss", "mode": "Min"},
        )
        updates = document["spec"]["template"]["updates"]
        del updates["maxCount"]
        updates |= {"minCount": 2, "deadlineSeconds": 1}
        file = tmp_path / "series.yaml"
        file.write_text(json.dumps(document))
        status, out, err = command(name, str(file), *options)
        assert status == 0, err
        return out, err

    deliver(bucket, 1, "north", loss=0.25, accuracy=0.9)
    deliver(bucket, 1, "south", loss=0.75)
    return run


def test_run_shows_members_behind_each_mean(on_series):
    out, err = on_series("run")
    for text in (out, err):
        assert "accuracy 0.9 (1 of 3 members, 50% of the weight), loss 0.5 (2 of 3 members)" in text
    assert re.search(r"best model.*loss 0.5 \(2 of 3 members\)", out)
    result = json.loads(on_series("run", "--json")[0])
    assert result["member_coverage"]["loss"] == result["best"]["member_coverage"] == TWO_OF_THREE


def test_reports_have_a_row_for_every_member(on_series, bucket, tmp_path):
    deliver(bucket, 1, "stranger", loss=0.0)
    (result,) = json.loads(on_series("run", "--json")[0])["rounds"]
    assert result["member_coverage"]["loss"] == TWO_OF_THREE
    page = tmp_path / "report.html"
    out, _ = on_series("report", "--html", str(page))
    assert re.search(r"1 +Succeeded +2/3 +0.5 \(2/3\) +0.9 \(1/3\).*1 absent, 1 rejected", out)
    assert re.search(r"west +0/1 +never [ -]+1 absent", out)
    assert "<td>west</td><td>0/1</td>" in page.read_text()
    assert "absent in round 1" in page.read_text()
    out, _ = on_series("report", "--round", "1", "--html", str(page))
    assert re.search(r"north +used .*%\nsouth +used .*%\nwest +absent", out)
    assert "<td>west</td><td>absent</td>" in page.read_text()
    for text in (out, page.read_text()):
        assert "2 of 3 used" in text
        assert "loss: 0.5 (2 of 3 members)" in text
    report = json.loads(on_series("report", "--round", "1", "--json")[0])
    statuses = {name: one["status"] for name, one in report["member_outcomes"].items()}
    assert statuses == {"north": "Used", "south": "Used", "west": "Absent"}


def test_report_follows_late_added_and_removed_members(on_series, bucket):
    on_series("run")
    deliver(bucket, 1, "west")
    deliver(bucket, 2, "north")
    changed = {"names": ("north", "west", "east"), "rounds": 2}
    rounds = json.loads(on_series("report", "--json", **changed)[0])["rounds"]
    assert [{name: one["status"] for name, one in row["clients"].items()} for row in rounds] == [
        {"north": "Used", "south": "Used", "west": "Late"},
        {"north": "Waiting", "west": "Absent", "east": "Absent"},
    ]
    out, _ = on_series("report", **changed)
    assert re.search(
        r"west +0/1 +never .*1 late\nsouth +1/1 +1 .*removed\n.*\neast +0/0 +never", out
    )
