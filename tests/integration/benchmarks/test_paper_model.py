"""Compare the models of the paper's systems with its measurements."""

import pytest
from baselines.models import agreement
from baselines.models.systems import FITTED, LIMIT_MB, Call, Parameters, levels, memory_mb, predict
from baselines.models.table import COMPARED, MODEL_BYTES, SWEEP

from gradsharding._coordinator.platforms.aws_lambda.prices import RATES


def test_all_rows_but_one_agree():
    comparisons = agreement.evaluate_all()
    assert len(comparisons) == 13
    assert [(one.row.model, one.row.shards) for one in comparisons if not one.agrees] == [
        ("VGG-16", 16)
    ]
    assert all(megabytes > LIMIT_MB for *_, megabytes in agreement.too_large())


def test_parameters_match_fit():
    pytest.importorskip("scipy")
    assert agreement.drift(agreement.fit()) < 0.02


def test_planner_uses_fitted_parameters():
    assert pytest.approx(FITTED.request, rel=0.02) == RATES.request_seconds
    assert pytest.approx(FITTED.spread, rel=0.02) == RATES.spread
    assert 0.9 < RATES.connection_rate / FITTED.read_rate < 1.1


@pytest.mark.parametrize(
    ("system", "shards", "calls", "gets"),
    [("GradsSharding (paper)", 4, 4, 80), ("λ-FL tree", 1, 5, 24), ("LIFL", 1, 11, 30)],
)
def test_request_counts_match_paper(system, shards, calls, gets):
    predicted = predict(levels(system, 400, shards), 512)
    assert (predicted.calls, predicted.gets, predicted.puts) == (calls, gets, calls)


def test_prediction_of_one_call():
    parameters = Parameters(
        start=1, request=0.1, read_rate=50e6, write_rate=25e6, spread=0.5, cpu=1e-9
    )
    found = predict([[Call(4, 100e6)]], 1769 // 2, parameters)
    share = (1769 // 2) / 1769
    assert found.wall == pytest.approx(1 + 4 * 2.1 + 0.4 / share + 4.1)
    assert found.usd == pytest.approx(
        found.wall * (1769 // 2) / 1024 * 0.0000166667 + 0.0000002 + 4 * 0.0000004 + 0.000005
    )


def test_memory_matches_paper():
    for row in COMPARED:
        if row.model != "ResNet-18":  # The paper sized its functions for two objects, not three.
            assert memory_mb(MODEL_BYTES[row.model] / row.shards) == row.memory_mb


def test_sweep_bills_only_reading_and_computing():
    for row in SWEEP:
        assert agreement.stage_cost(row) == pytest.approx(row.usd_per_1000, rel=0.004)
