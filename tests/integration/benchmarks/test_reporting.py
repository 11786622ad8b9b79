"""Check the analysis of stored results, and that the committed pages match their templates."""

import re
from dataclasses import replace

import pytest
from analysis import comparison, estimates, summaries
from analysis.memory import likely_mib, models_held
from harness.results import (
    COST,
    MEMORY_CAP,
    RESULTS,
    SPEED,
    ResultFile,
    Run,
    Trial,
)
from harness.updates import workload_named
from reporting import formatting, pages
from suites.comparison.experiments import plan

# One worker analyzes the stored results for all tests.
pytestmark = pytest.mark.xdist_group("reporting")

VGG = "VGG-16, 512 MiB, N=4"


def trials(experiment, system, seconds, **fields):
    """Return one trial per duration, on four functions of 1 GiB that each peak at 512 MiB."""
    template = Trial(experiment, VGG, system, 1024, 0, False, calls=4, largest_peak=512 << 20)
    return [
        replace(template, repeat=n, seconds=s, gb_seconds=4 * s, **fields)
        for n, s in enumerate(seconds)
    ]


@pytest.fixture(scope="module")
def context():
    return pages.context()


def test_committed_pages_match_templates(context):
    for name, text in pages.render_pages(context).items():
        assert formatting.MISSING not in text, name
        assert (pages.DOCS / name).read_text() == text, "run: make generate"


def test_readme_figures_match_template(context):
    text = pages.render_readme(context)
    assert pages.render("_readme.md", **context) in text
    assert pages.README.read_text() == text, "run: make generate"


def test_large_model_guide_matches_template(context):
    text = pages.render_large_model_guide(context)
    assert pages.render("_large_model_guide.md", **context) in text
    assert formatting.MISSING not in text
    assert pages.LARGE_MODEL_GUIDE.read_text() == text, "run: make generate"


@pytest.mark.parametrize(("encoding", "block_bytes"), [("F32", 1024), ("int8", 260), ("int4", 132)])
def test_egress_prices_one_download_per_site(encoding, block_bytes):
    gigabytes = (5 << 30) / 1024 * block_bytes / 1e9
    assert estimates.egress_per_round("5gb", encoding) == pytest.approx(20 * gigabytes * 0.09)


def test_pages_render_every_planned_trial(context):
    """Give each trial of ``make bench`` a result, before any is measured."""

    def results(experiments):
        return [
            replace(trial, work=experiment.work.name)
            for experiment in experiments
            for system in experiment.systems
            for trial in trials(experiment.name, system.name, [4.0])
        ]

    main = results(plan(False, ("flower", "nvflare")))
    values = {**context, "speed": comparison.tables(main, SPEED)}
    texts = {**pages.render_pages(values), "README.md": pages.render("_readme.md", **values)}
    assert [name for name, text in texts.items() if formatting.MISSING in text] == []
    for phrase in ("M=4 warm", "BF16 decoder"):
        assert phrase in texts["aggregation.md"]


def test_every_image_is_generated_and_used(context, monkeypatch, tmp_path):
    monkeypatch.setattr(pages, "context", lambda: context)
    pages.write_pages(tmp_path)
    used = {
        name
        for page in pages.DOCS.glob("*.md")
        for name in re.findall(r"\((\S+\.png)\)", page.read_text())
    }
    assert {path.name for path in tmp_path.glob("*.png")} == used
    assert {path.name for path in pages.DOCS.glob("*.png")} == used


def test_rows_use_paired_ratios_and_peak_memory():
    stored = trials(COST, "ours M=4", [1.0, 2.0, 4.0], gets=100, puts=10) + trials(
        COST, "paper M=4", [3.0, 10.0, 4.0]
    )
    rows = comparison.tables(stored, COST)[VGG]
    assert rows["paper M=4"].time_ratio == 3.0
    row = rows["ours M=4"]
    assert (row.billed_mib, row.gb_seconds, row.cost_ratio) == (512, 4.0, 1.0)
    assert row.requests_usd == pytest.approx(1000 * (100 * 4e-7 + 10 * 5e-6))
    assert row.usd == pytest.approx(row.requests_usd + 1000 * (4 * 1.66667e-5 + 4 * 2e-7))


def test_unpaired_ratio_uses_medians():
    stored = trials(SPEED, "ours M=4", [1.0, 2.0, 4.0]) + trials(SPEED, "server", [1.0])
    assert comparison.tables(stored, SPEED)[VGG]["server"].time_ratio == 0.5


def test_minimal_cost_ratio_ignores_the_reducers_requests():
    stored = trials(COST, "ours M=4", [1.0], gets=6, puts=4) + trials(
        COST, "tree full", [1.0], gets=900, puts=90
    )
    row = comparison.tables(stored, COST)[VGG]["tree full"]
    assert row.cost_ratio > 10
    assert row.minimal_cost_ratio == 1.0


def test_killed_system_has_no_figures():
    stored = (
        trials(SPEED, "server", [2.0, 4.0, 6.0])
        + trials(SPEED, "flower", [9.0])
        + trials(SPEED, "flower", [1.0], oom=True)
    )
    assert comparison.tables(stored, SPEED)[VGG]["flower"] is None
    text = pages.render_comparison(Run({}, stored))
    assert "| Parameter server | 4 (2 to 6) |  |" in text
    assert not re.search(r"Flower.*\d", text)


def test_caps_report_smallest_working_cap():
    stored = trials(MEMORY_CAP, "flower", [1.0], oom=True)
    for cap, oom in ((768, False), (256, False), (192, True)):
        stored += trials(
            MEMORY_CAP, "server", [1.0], memory_mib=cap, largest_peak=cap * 10**6, oom=oom
        )
    assert comparison.caps(stored) == {VGG: {"flower": (None, None), "server": (256, 256 * 10**6)}}


def test_predicted_memory_agrees_with_every_measured_cap():
    checked = 0
    for trial in ResultFile(RESULTS).trials:
        work = workload_named(trial.work)
        if trial.experiment == MEMORY_CAP and models_held(trial.system, work.clients):
            needed = likely_mib(trial.system, work.clients, work.layout.size)
            assert (needed > trial.memory_mib) == trial.oom, trial
            checked += 1
    assert checked > 20


def test_scaling_rows_are_sorted_medians():
    rows = [{"clients": n, "model_bytes": 5, "seconds": n * s} for n in (40, 4) for s in (1, 9, 2)]
    assert [(row["clients"], row["seconds"]) for row in summaries.scaling(rows)] == [
        (4, 8),
        (40, 80),
    ]
