"""Compare runs that differ only in their seed."""

import re

import pytest

from gradsharding._tools.reports.report import RoundSummary, SeriesReport
from gradsharding._tools.reports.settings import SettingsPeriod
from gradsharding.cli.reports import charts
from gradsharding.cli.reports.comparing.page import comparison_page
from gradsharding.cli.reports.comparing.runs import Run
from gradsharding.cli.reports.comparing.seeds import group_by_seed
from gradsharding.cli.reports.comparing.tables import seed_table


def run(name, seed, losses=(1.0,), lr=0.1, setting="sampling.seed"):
    rounds = tuple(
        RoundSummary(number, "Succeeded", "key", metrics={"loss": loss})
        for number, loss in enumerate(losses, 1)
    )
    settings = SettingsPeriod(1, {setting: seed, "trainerSettings.lr": lr})
    return Run(name, SeriesReport("trial", "Finished", "bucket", 1, 3, rounds), (settings,))


def grouped(*runs):
    return ["".join(run.name for run in group.runs) for group in group_by_seed(runs)]


@pytest.mark.parametrize("setting", ["seed", "sampling.seed", "trainerSettings.seed"])
def test_only_the_seed_may_differ(setting):
    first = run("a", 0, setting=setting)
    other_rate = run("b", 1, lr=0.2, setting=setting)
    other_seed = run("c", 2, setting=setting)
    assert grouped(first, other_rate, other_seed) == ["ac", "b"]


@pytest.mark.parametrize(
    ("names", "pattern"),
    [(("adam-10", "adam-11", "adam-2"), "adam-*"), (("run2", "run"), "run*"), (("a", "b"), "a, b")],
)
def test_group_is_named_by_the_common_start(names, pattern):
    (group,) = group_by_seed([run(name, seed) for seed, name in enumerate(names)])
    assert group.name == pattern


def test_repeated_seed_keeps_runs_apart():
    assert grouped(run("a", 0), run("b", 1), run("c", 0)) == ["a", "b", "c"]


def test_run_without_metrics_does_not_hide_the_others():
    assert grouped(run("a", 0), run("b", 1, losses=()), run("c", 2)) == ["ac", "b"]


def test_mean_ends_with_the_shortest_run():
    runs = [run("a", 0, [9, 1, 0]), run("b", 1, [9, 2]), run("c", 2, [9, 9, 0])]
    assert seed_table(runs)[1] == ["a, b, c", "4 (1 to 9, round 2)"]


def test_page_draws_one_curve_inside_its_range():
    page = comparison_page([run("avg-0", 0, [4, 0]), run("avg-1", 1, [8, 4])])
    assert page.count('<g class="run') == 1
    assert "avg-*, round 1: 6 (4 to 8)" in page
    outline = re.search(r'class="range c0" d="M(.*?)z"', page)[1]
    heights = [float(point.split()[1]) for point in outline.split("L")]
    middle = (charts.TOP + charts.BOTTOM) / 2
    assert heights == [middle, charts.BOTTOM, middle, charts.TOP]
