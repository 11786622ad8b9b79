"""Decide what becomes of a custom method's state when its function changes between rounds.

A function is known by its name. Its file cannot identify it, because each version is deployed under
another file name. The previous round's manifest says which function wrote the state.
"""

from collections.abc import Mapping
from typing import Any

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._shared.store import Bucket
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode


def follows_another_function(
    series: SeriesSpec, output: Bucket, spec: RoundSpec, before: int | None
) -> bool:
    """Return whether the state that a round would read is another function's. Raises StoreError."""
    function = spec.aggregation.custom
    if function is None or "state" not in function.needs:
        return False
    writer = _state_writer(series, output, before)
    return writer is not None and writer["function"] != function.function


def custom_state_warnings(
    series: SeriesSpec, output: Bucket, spec: RoundSpec, before: int | None
) -> tuple[ModelWarning, ...]:
    """Warn if other code wrote the state that precedes a starting round. Raises StoreError."""
    function = spec.aggregation.custom
    if function is None or "state" not in function.needs:
        return ()
    writer = _state_writer(series, output, before)
    if writer is None:
        return ()
    number = series.round_of(spec.output.key)
    is_same_function = writer["function"] == function.function
    keeps_state = spec.aggregation.state is not None
    if not is_same_function and not keeps_state:
        message = (
            f"round {number} starts {function} with a state of zeros, because the earlier state "
            f"belongs to another function, {writer['function']!r:.80}"
        )
        return (ModelWarning(WarningCode.STATE_RESET, message),)
    if keeps_state and writer["sha256"] != function.sha256:
        message = (
            f"round {number} continues {function} with the state that an earlier version wrote. "
            "If the state now means something else, rename the function to start from zeros. A "
            "trial must start again instead"
        )
        return (ModelWarning(WarningCode.STATE_INHERITED, message),)
    return ()


def _state_writer(
    series: SeriesSpec, output: Bucket, before: int | None
) -> Mapping[str, Any] | None:
    """Return ``aggregation.custom`` of the previous round, if that round kept a state."""
    previous = series.continued_round if before is None else before
    if previous is None:
        return None
    manifest = committed_manifest(output, series.output_key(previous))
    if manifest is None or manifest.custom is None:
        return None
    return manifest.custom if "state" in manifest.custom.get("needs", ()) else None
