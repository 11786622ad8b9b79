"""Read the cause from the error document of a reducer that ran as a server or a subprocess."""

import json

from gradsharding.platforms.base import DiskFailed, FunctionFailed, StoreFailed
from gradsharding_reducer.invocation.failures import DISK_CAUSE, STORE_CAUSE


def failure_type(document: str) -> type[FunctionFailed]:
    """Return the exception to raise. Reducers before 0.8.0 name no cause, nor does a crash."""
    try:
        cause = json.loads(document)["cause"]
    except (ValueError, KeyError, TypeError, RecursionError):
        return FunctionFailed
    if cause == DISK_CAUSE:
        return DiskFailed
    return StoreFailed if cause == STORE_CAUSE else FunctionFailed
