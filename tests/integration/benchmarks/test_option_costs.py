"""The bookkeeping of the options' table. ``tests/training/test_option_cells.py`` runs cells."""

import pytest
from analysis.option_costs import cell
from harness.results import write_json
from suites.options.cells import CELLS, VARIANTS, Run
from suites.options.evidence import discrepancies
from suites.options.main import resume
from suites.options.resource import series_of

from gradsharding.api.series import parse_series

PLAIN_RESULT = {
    "updates": 15,
    "stale_updates": 0,
    "masked_rounds": 0,
    "merges": 0,
    "bf16_sites": 0,
    "upload_bytes": 1000,
    "download_bytes": 1000,
    "model_bytes": 1000,
}


@pytest.mark.parametrize("name", [name for name in CELLS if name.startswith("severe")])
def test_series_is_valid(name, tmp_path):
    run = Run(*name.split("-"), seed=0, rounds=3)
    series = parse_series(series_of(run, [100] * 5, tmp_path, "0a" * 32))
    assert (series.roster is not None) == (run.variant == "masks")


@pytest.mark.parametrize("variant", [*VARIANTS, "absent"])
def test_option_without_effect_is_noticed(variant):
    found = discrepancies(Run("mild", "FedAvg", variant, 0, 3), PLAIN_RESULT)
    assert bool(found) == (variant != "plain")


@pytest.mark.parametrize(
    ("accuracies", "change", "is_worse"),
    [
        ((0.57, 0.67, 0.77), -3, True),
        ((0.59, 0.69, 0.79), -1, False),
        ((0.6, 0.7, 0.71), -3, False),
    ],
)
def test_cell_is_compared_seed_by_seed(accuracies, change, is_worse):
    results = {}
    for seed, plain in enumerate((0.6, 0.7, 0.8)):
        results[f"mild-FedAvg-plain-{seed}"] = {"accuracy": [0.1, plain]}
        results[f"mild-FedAvg-late-{seed}"] = {"accuracy": [0.1, accuracies[seed]]}
    found = cell(results, "mild", "FedAvg", "late")
    assert found.change == pytest.approx(change)
    assert found.is_worse == is_worse


def test_table_resumes_only_with_the_same_settings(tmp_path):
    file = tmp_path / "begun.json"
    new = {"options": {"rounds": 3}, "results": {}}
    assert resume(file, new) == new
    begun = new | {"results": {"mild-FedAvg-plain-0": PLAIN_RESULT}}
    write_json(file, [begun])
    assert resume(file, new) == begun
    with pytest.raises(SystemExit, match=r"begun\.json"):
        resume(file, new | {"options": {"rounds": 4}})
