"""Explain the faults that a user's function causes. No I/O."""

from collections.abc import Iterable

from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.declaration import CustomFunction
from gradsharding_reducer.task import Fault, FaultKind, ReduceResult

KINDS = (
    FaultKind.METHOD_UNAVAILABLE,
    FaultKind.METHOD_FAILED,
    FaultKind.METHOD_NOT_FINITE,
    FaultKind.DIVERGED,
)

_MAX_DETAIL = 900


def describe(
    function: CustomFunction, kind: FaultKind, where: str, records: Iterable[ReduceResult]
) -> tuple[Reason, str]:
    """Return the reason and message for one of ``KINDS``, given its tensor and element."""
    if kind is FaultKind.DIVERGED:
        return Reason.CUSTOM_METHOD_FAILED, (
            f"{function} produced a value for {where} that is too large for the model's dtype, or "
            "for the F32 of the state: scale its result down"
        )
    if kind is FaultKind.METHOD_NOT_FINITE:
        return Reason.CUSTOM_METHOD_FAILED, (
            f"{function} produced NaN or an infinity for {where}: check for a division by zero, "
            "since all deltas of a weight can be zero"
        )
    faults = [fault for record in records for fault in record.faults if fault.kind is kind]
    message = _printable(min(faults, key=lambda fault: fault.offset))
    if kind is FaultKind.METHOD_UNAVAILABLE:
        return Reason.CUSTOM_METHOD_UNAVAILABLE, message
    return Reason.CUSTOM_METHOD_FAILED, message


def missing_file(result: ReduceResult) -> RoundFailed | None:
    """Return the failure of a reducer that lacks the function's file, and so wrote no record."""
    for fault in result.faults:
        if fault.kind is FaultKind.METHOD_UNAVAILABLE:
            return RoundFailed(Reason.CUSTOM_METHOD_UNAVAILABLE, _printable(fault))
    return None


def _printable(fault: Fault) -> str:
    """The text of the user's exception reaches terminals and the status."""
    detail = fault.detail[:_MAX_DETAIL]
    return "".join(character if character.isprintable() else " " for character in detail)
