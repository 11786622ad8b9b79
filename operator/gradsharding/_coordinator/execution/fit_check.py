"""Warn while a round collects if the planner would refuse the updates that it expects."""

import logging

from gradsharding._coordinator.planning.planner import SECURE_FAILURES, expected
from gradsharding._coordinator.rounds.forecast import Forecast
from gradsharding.errors import ModelWarning, RoundFailed
from gradsharding.errors.reason import WarningCode

log = logging.getLogger(__name__)


class FitCheck:
    """Plan one round in advance: from its model, and again from its first update.

    The result is only a warning, because updates may be fewer than expected, or smaller than the
    model.
    """

    def __init__(self) -> None:
        self.warnings: tuple[ModelWarning, ...] = ()
        self._has_update: bool | None = None

    def follow(self, forecast: Forecast | None) -> None:
        """Update ``warnings`` if the forecast knows more than the last one."""
        if forecast is None or forecast.inputs.has_update == self._has_update:
            return
        if forecast.sign is not None and not self.warnings:
            return  # the sites have trained, and planning now could delay the real plan
        self._has_update = forecast.inputs.has_update
        self.warnings = _refusals(forecast)


def _refusals(forecast: Forecast) -> tuple[ModelWarning, ...]:
    inputs = forecast.inputs
    try:
        expected(inputs.plan(forecast.expected), inputs.spec, inputs.tuning)
    except RoundFailed as failure:
        if failure.reason in SECURE_FAILURES:  # these are all the limits of a function
            like = "the first one" if inputs.has_update else "the model"
            message = (
                f"with {forecast.expected} updates as large as {like}, the round will fail with "
                f"{failure.reason}: {failure.message}. A series has these fields in spec.template. "
                "To apply an edit to this round, restart run or delete the AggregationRound"
            )
            return (ModelWarning(WarningCode.ROUND_MAY_NOT_FIT, message),)
    except Exception as error:  # noqa: BLE001 - a guess must not fail the round
        log.info("cannot predict the round's plan: %s", type(error).__name__)
    return ()
