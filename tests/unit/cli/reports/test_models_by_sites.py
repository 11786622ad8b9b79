"""The table of models by sites, and scores that must stay readable."""

import math

from support.access_world import series

from gradsharding._shared.documents.evaluation import Evaluation, ModelEvaluations, ModelId
from gradsharding._tools.reports.evaluations import summarize
from gradsharding._tools.reports.report import SeriesReport
from gradsharding.cli.reports import evaluations
from gradsharding.cli.reports.models_by_sites import ModelsBySites

MODEL = ModelId("0/model.safetensors", "etag")
SITES = ("north", "south")


def scored(**scores):
    """Report a series without rounds, in which north has 10 examples and south 30."""
    sizes = {"north": 10, "south": 30}
    sites = {name: Evaluation(MODEL, metrics, sizes[name]) for name, metrics in scores.items()}
    summary = summarize(series(), ModelEvaluations(0, MODEL, 0, SITES, 1, sites))
    return SeriesReport("test", "Finished", "bucket", 1, 0, (), evaluations=(summary,))


def test_table_has_each_model_at_each_site_with_its_examples():
    models = ModelsBySites(
        {
            "final": scored(north={"hd95": 5}, south={"hd95": 1.00001}),
            "own": scored(north={"hd95": 1}, south={"hd95": math.inf}),
            "late": scored(north={"hd95": 2}),
        }
    )
    assert models.table() == [
        ["metric", "site", "final", "own", "late"],
        ["hd95", "north", "5 (n=10)", "1 (n=10)", "2 (n=10)"],
        ["hd95", "south", "1 (n=30)", "inf (n=30)", "-"],
        ["hd95", "(mean)", "2 (n=40)", "not finite", "2 (n=10) at 1 of 2 sites"],
    ]
    assert ("late", "no evaluation from south") in list(models.notes())
    assert models.document()["own"]["south"] == {"examples": 30, "scores": {"hd95": "inf"}}


def test_page_escapes_names_and_shows_a_series_that_has_not_started():
    waiting = SeriesReport("test", "Unfinished", "bucket", 1, 0, ())
    page = ModelsBySites({"<i>": scored(north={"a<b>": 1}), "waiting": waiting}).page()
    assert "a&lt;b&gt;" in page
    assert "&lt;i&gt;" in page
    assert "no scores yet" in page


def test_hundreds_of_scores_take_few_lines_and_columns():
    many = {f"dice/{index}": 0.5 for index in range(200)} | {"loss": 1}
    report = scored(north=many, south=many)
    assert list(evaluations.site_columns(report)) == [
        "test loss", "test dice/0", "test dice/1", "test dice/2", "test examples"
    ]  # fmt: skip
    rows = list(evaluations.evaluation_rows(report))
    assert len(rows) == 10
    assert "on 40 examples" in rows[0][1]
    assert len(ModelsBySites({"final": report}).table(evaluations.MAX_COLUMNS)) == 13


def test_site_is_the_worst_only_if_the_direction_is_known():
    report = scored(north={"loss": 1, "size": 1}, south={"loss": 2, "size": 2})
    header, row = evaluations.model_table(report)
    assert dict(zip(header, row, strict=True)) == {
        "model": "initial",
        "mean loss": "1.75",
        "worst site": "2 (south)",
        "mean size": "1.75",
        "furthest site": "1 (north)",
        "examples": "40",
        "notes": "",
    }


def test_infinite_score_is_the_worst_and_its_metric_stays_in_view():
    organs = {f"dice/{index}": 0.5 for index in range(13)}
    report = scored(north=organs | {"hd95": 4.9}, south=organs | {"hd95": math.inf})
    header, row = evaluations.model_table(report)
    assert (header[1:3], row[1:3]) == (["mean hd95", "worst site"], ["4.9", "inf (south)"])
    assert evaluations.describe(report.evaluations[0], "hd95").endswith("worst inf (south)")


def test_mean_that_lacks_a_site_has_its_own_number_of_examples():
    report = scored(north={"loss": 25766.4, "dice": 0.5}, south={"loss": 25766.4})
    _, row = evaluations.model_table(report)
    assert row[1] == "25766"
    assert row[-2:] == ["40", "dice at 1 of 2 sites (n=10)"]
