"""``report`` with several runs."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
import safetensors.numpy
from support.html_page import Page
from support.round_kit import tensors
from support.series_kit import series

from gradsharding.cli.reports.comparing.page import comparison_page
from gradsharding.cli.reports.comparing.runs import Metric, Run
from gradsharding.cli.reports.comparing.tables import result_table
from gradsharding.formats.metadata.metrics import METRICS
from gradsharding.sdk import EvaluationSummary, RoundSummary, SeriesReport, SiteMetric


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, **spec):
    """Write a series with its own keys. All files have the same name."""
    file = Path(name, "series.yaml")
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps(series(**spec)).replace("digits/", f"{name}/"))
    return str(file)


@pytest.fixture
def play(bucket, command):
    def run(name, losses, **spec):
        bucket.put_new(f"{name}/0.safetensors", safetensors.numpy.save(tensors(0, 400)))
        for number, loss in losses.items():
            marks = {"num_examples": "1", METRICS: json.dumps({"loss": loss})}
            body = safetensors.numpy.save(tensors(number, 400), marks)
            for site in range(3):
                bucket.put(f"{name}/{number}/updates/{site}.safetensors", body)
        file = write(name, rounds=max(losses), **spec)
        status, _, err = command("run", file)
        assert status == 0, err
        return file

    return run


def rows(text):
    cells = (re.split(" {2,}", line) for line in text.splitlines())
    return [row for row in cells if len(row) > 1]


def curves(page):
    """Return the color, the name and the points of each curve."""
    found = re.findall(
        r'class="run (\w+)"><title>(.*?)</title><path class="curve" d="M(.*?)"', page
    )
    return [(color, name, path.split("L")) for color, name, path in found]


def evaluated(name, metric, *values):
    rounds = []
    models = []
    for number, value in enumerate(values, 1):
        rounds.append(RoundSummary(number, "Succeeded", "key"))
        scores = {metric: SiteMetric(value, "north", {"north": value})}
        models.append(EvaluationSummary(number, "key", 1.0, scores))
    report = SeriesReport("s", "Finished", "b", 1, 3, tuple(rounds), evaluations=tuple(models))
    return Run(name, report, ())


def test_runs_of_different_lengths_share_their_axes(play, command):
    first = play("a", {1: 4, 2: 2, 3: 1})
    second = play("b", {1: 4, 2: 3}, template={"aggregation": {"method": "FedYogi"}})
    status, out, err = command("report", first, second, "--html", "both.html")
    assert status == 0, err
    assert rows(out)[1:5] == [
        [first, "FedAdam", "Finished", "3/3", "1"],
        [second, "FedYogi", "Finished", "2/2", "3"],
        ["setting", first, second],
        ["aggregation.method", "FedAdam", "FedYogi"],
    ]
    page = Path("both.html").read_text()
    assert "aggregation.method" in Page(page).text
    (_, _, longer), (_, _, shorter) = curves(page)
    assert (len(longer), len(shorter)) == (3, 2)
    assert longer[0] == shorter[0]
    assert shorter[1].split()[1] not in {point.split()[1] for point in longer}


def test_best_names_the_model_and_not_the_round_that_scored_it(play, command):
    first = play("a", {1: 4, 2: 2}, best={"metric": "loss", "mode": "Min"})
    second = play("b", {1: 4}, best={"metric": "loss", "mode": "Min"})
    out = command("report", first, second)[1]
    assert [row[-1] for row in rows(out)[1:3]] == [
        "loss (updates) 2 (the model of round 1)",
        "loss (updates) 4 (the initial model)",
    ]


def test_settings_are_those_that_the_rounds_ran_with(play, command):
    first = play("a", {1: 4, 2: 2}, trainerSettings={"lr": 0.1, "epochs": 1})
    play("b", {1: 4}, trainerSettings={"lr": 0.1, "epochs": 1})
    play("b", {2: 3}, trainerSettings={"lr": 0.05, "epochs": 1})
    second = write("b", rounds=2, trainerSettings={"lr": 9}, compression="Int8")
    out = command("report", first, second)[1]
    assert ["trainerSettings.lr", "0.1", "0.1, 0.05 from round 2"] in rows(out)
    document = json.loads(command("report", first, second, "--json")[1])
    assert document["differing_settings"] == ["trainerSettings.lr"]
    steady, edited = document["runs"]
    assert [period["from_round"] for period in steady["settings"]] == [1]
    assert [period["values"]["trainerSettings.lr"] for period in edited["settings"]] == [0.1, 0.05]
    assert steady["report"] == json.loads(command("report", first, "--json")[1])


def test_discarded_round_leaves_no_point_and_no_setting(play, command):
    first = play("a", {1: 4})
    play("b", {1: 4})
    play("b", {2: 77777}, trainerSettings={"lr": 77777})
    second = play("b", {3: 2}, discardedRounds=[2])
    out = command("report", first, second, "--html", "both.html")[1]
    assert [second, "FedAdam", "Finished", "2/3", "2"] in rows(out)
    for text in (out, Path("both.html").read_text()):
        assert "discarded round 2" in text
        assert "77777" not in text


@pytest.mark.parametrize(
    ("first", "second", "differing"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, []),
        ({"a": 1}, {"a": True}, ["a"]),
        ({"a": None}, {}, ["a"]),
        ({"a": {"b": 1}}, {"a.b": 1}, ['"a.b"', "a.b"]),
    ],
)
def test_runs_without_rounds_compare_their_files(bucket, command, first, second, differing):
    files = write("a", trainerSettings=first), write("b", trainerSettings=second)
    document = json.loads(command("report", *files, "--json", "--html", "both.html")[1])
    assert document["differing_settings"] == [f"trainerSettings.{name}" for name in differing]
    assert "svg" not in Page(Path("both.html").read_text()).tags


def test_paths_and_settings_stay_text(play, command):
    text = '"><script>[red]\x1b[2J'
    Path(play("a", {1: 4}, trainerSettings={"<script>": text})).rename(text)
    status, out, err = command("report", text, write("b"), "--html", "both.html")
    assert status == 0, err
    assert "<script>[red]\\x1b[2J" in out
    assert "\x1b" not in out
    page = Page(Path("both.html").read_text())
    assert text in page.text
    assert "script" not in page.tags


def test_run_keeps_its_color_and_number_where_another_lacks_the_metric():
    runs = [evaluated("a", "loss", 2, 1), evaluated("b", "<script>", 1), evaluated("c", "loss", 3)]
    page = comparison_page(runs)
    assert [curve[:2] for curve in curves(page)] == [("c0", "a"), ("c2", "c"), ("c1", "b")]
    assert ">3 c</text>" in page
    assert "script" not in Page(page).tags
    assert [row[-2:] for row in result_table(runs)[1:]] == [["1", "-"], ["-", "1"], ["3", "-"]]


def test_open_and_discarded_evaluations_do_not_count():
    run = evaluated("a", "loss", 3, 2, 1)
    first, second, third = run.report.evaluations
    models = first, replace(second, discarded=True), replace(third, frozen_at=None)
    run = replace(run, report=replace(run.report, evaluations=models))
    assert run.curve(Metric("loss", is_evaluated=True)) == {1: 3}
    assert result_table([run])[1][-1] == "3 (round 1)"


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["b/../a/series.yaml"], "twice"),
        (["round.yaml"], "round.yaml"),
        (["missing"], "missing"),
        (["b"], "not a trial"),
        (["b/series.yaml", "--round", "1"], "--round"),
    ],
)
def test_invalid_comparison_writes_nothing(bucket, command, round_file, arguments, named):
    round_file()
    write("b")
    status, out, err = command("report", write("a"), *arguments, "--html", "both.html")
    assert (status, out) == (2, "")
    assert named in err
    assert not Path("both.html").exists()
