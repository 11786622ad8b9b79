"""Choose the round of a series that `plan`, `verify` or `report` inspects."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.series.history import stored_rounds
from gradsharding._coordinator.series.housekeeping.retention import are_updates_pruned, is_pruned
from gradsharding._coordinator.series.outcomes import RoundOutcomes
from gradsharding._coordinator.series.restart_record import read_restarts, with_restarts
from gradsharding._tools.session.arguments import UsageError
from gradsharding.api.fields import describe_value
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ObjectGone, RoundFailed
from gradsharding.errors.reason import Reason

if TYPE_CHECKING:
    from collections.abc import Iterator

    from gradsharding._shared.store import Bucket
    from gradsharding._tools.session.runtime import Runtime
    from gradsharding.api.spec import RoundSpec

_MISSING_INPUT = frozenset(
    {
        Reason.NO_OUTPUT,
        Reason.OUTPUT_CHANGED,
        Reason.UPDATE_GONE,
        Reason.BASE_UNUSABLE,
        Reason.STATE_UNUSABLE,
        Reason.QUORUM_NOT_MET,
    }
)
"""The reasons with which a deletion by retention can surface."""


def checked_resource(
    resource: RoundSpec | SeriesSpec, runtime: Runtime, number: object, output_key: str | None
) -> RoundSpec | SeriesSpec:
    """Validate a round number and apply an output key. Raises UsageError and ResourceError."""
    name = "--round" if runtime.is_cli else "round_number"
    if not isinstance(resource, SeriesSpec):
        if number is not None:
            raise UsageError(f"{name} applies only to a series, but this is a single round.")
        return runtime.with_output_key(resource, output_key)
    if output_key is not None:
        raise UsageError(
            f"{runtime.argument('output_key')} applies only to a single round, but this is a "
            f"series. Use {name} to select one of its rounds."
        )
    first = resource.first_round
    last = resource.last_round
    if number is not None and not (type(number) is int and first <= number <= last):
        raise UsageError(
            f"{name} must be a round of the series, from {first} to {last}, not {describe_value(number)}."
        )
    return resource


def any_round(resource: RoundSpec | SeriesSpec) -> RoundSpec:
    """Return a round that specifies the resource's store and buckets."""
    if isinstance(resource, SeriesSpec):
        return resource.round(resource.first_round, None)
    return resource


def newest_committed(series: SeriesSpec, output: Bucket) -> int | None:
    """Return the number of the last round that has a manifest and counts. Raises StoreError."""
    restarts = read_restarts(series, output)
    committed = stored_rounds(series, output).committed
    return max((number for number in committed if not restarts.drops(number)), default=None)


def current_round(series: SeriesSpec, output: Bucket, newest: int | None) -> int | None:
    """Return the round that runs after ``newest``, or None if none is left. Raises StoreError."""
    series = with_restarts(series, output)
    outcomes = RoundOutcomes(series, output)
    for number in range(
        series.first_round if newest is None else newest + 1, series.last_round + 1
    ):
        if series.restarts.drops(number):
            continue
        if not outcomes.is_skipped(number, newest):
            return number
    return None


@contextmanager
def explain_pruning(output: Bucket, key: str) -> Iterator[None]:
    """Report a missing input as Pruned if retention deleted it.

    The check follows the failure, because a running series can prune a round while it is read.
    """
    try:
        yield
    except (RoundFailed, ObjectGone) as error:
        is_missing = not isinstance(error, RoundFailed) or error.reason in _MISSING_INPUT
        if not is_missing:
            raise
        deleted = _pruned_inputs(output, key)
        settings = [] if deleted is None else ["spec.retention.rounds"]
        if are_updates_pruned(output, key):
            deleted = deleted or "its updates"
            settings.append("spec.retention.updates")
        if deleted is None:
            raise
        raise RoundFailed(
            Reason.PRUNED,
            f"{output.name}/{key} cannot be recomputed because retention pruned {deleted}. "
            f"Choose a later round, or increase {' and '.join(settings)} to keep more rounds.",
        ) from None


def _pruned_inputs(output: Bucket, key: str) -> str | None:
    """Describe the inputs of a round that retention deleted, if any."""
    if is_pruned(output, key):
        return "its round"
    manifest = committed_manifest(output, key)
    if manifest is None or manifest.base is None or not is_pruned(output, manifest.base.key):
        return None
    # The best model outlives its round, and is all that a stateless method needs.
    if manifest.state_before or output.stat(manifest.base.key) is None:
        return f"the round that it started from ({manifest.base.key})"
    return None
