"""Read the cause from the error document of a reducer that ran as a server or a subprocess."""

import json

from gradsharding._coordinator.platforms.base import DiskFailed, FunctionFailed, StoreFailed
from gradsharding_reducer.invocation.failures import DISK_CAUSE, STORE_CAUSE, FailedInput


def failure_type(document: str) -> type[FunctionFailed]:
    """Return the exception to raise. A crash names no cause."""
    try:
        cause = json.loads(document)["cause"]
    except ValueError, KeyError, TypeError, RecursionError:
        return FunctionFailed
    if cause == DISK_CAUSE:
        return DiskFailed
    return StoreFailed if cause == STORE_CAUSE else FunctionFailed


def reported_failure(document: str, detail: str, request_id: str) -> FunctionFailed:
    """Build the exception for an error document, which ``detail`` describes to the user."""
    failure = failure_type(document)(detail, request_id)
    failure.failed_input = _failed_input(document)
    return failure


def _failed_input(document: str) -> FailedInput | None:
    try:
        fields = json.loads(document)["input"]
        source = fields["source"]
        may_be_damaged = fields["may_be_damaged"] is True
    except ValueError, KeyError, TypeError, RecursionError:
        return None
    is_index = type(source) is int and source >= 0
    return FailedInput(source, may_be_damaged) if is_index else None
