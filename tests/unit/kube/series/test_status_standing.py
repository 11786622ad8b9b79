"""Metrics, the best round and transient warnings in the status of a series."""

import pytest

from gradsharding._coordinator.series.housekeeping.maintenance import SeriesStanding
from gradsharding._coordinator.series.ranking.value import Best
from gradsharding._coordinator.series.stepping.position import SeriesPosition
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import Reason
from gradsharding.kube.series.status import project


def status_after(old, standing):
    return project(old, SeriesPosition(Reason.COLLECTING, "", standing=standing), 1, 0.0)


def test_standing_is_kept_until_replaced():
    warning = ModelWarning("UpkeepFailed", "denied")
    first = status_after(
        {}, SeriesStanding({"loss": 0.5}, Best(2, 0.5, "1.safetensors"), (warning,))
    )
    assert first["metrics"] == {"loss": 0.5}
    assert first["best"] == {"round": 2, "value": 0.5, "model": "1.safetensors"}
    assert first["warnings"] == [warning.to_json()]
    assert status_after(first, None) == first
    second = status_after(first, SeriesStanding({"accuracy": 0.75}))
    assert second["metrics"] == {"accuracy": 0.75}
    assert not {"best", "bestRounded", "warnings"} & second.keys()


@pytest.mark.parametrize(
    ("value", "shown"), [(79 / 90, "0.87778"), (1.0, "1"), (0.0, "0"), (1.234567e-7, "1.2346e-07")]
)
def test_best_value_is_rounded_only_for_its_column(value, shown):
    status = status_after({}, SeriesStanding(best=Best(2, value, "1.safetensors")))
    assert (status["best"]["value"], status["bestRounded"]) == (value, shown)
