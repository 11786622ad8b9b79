"""The record in which a site tells the launcher of its pod why it has failed.

An exit status cannot say that: a script exits with 1 for every exception, torchrun hides the status
of its workers, and ``join`` has one status for a removed member and a replaced invitation.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from gradsharding._shared.documents.invitation import REPLACED
from gradsharding.errors import (
    MemberRemoved,
    ResourceError,
    SettingsError,
    StoreNotWritable,
    StoreUnreachable,
    UpdateError,
)

FAILURE_VARIABLE = "GRADSHARDING_FAILURE_FILE"
"""Names the record. Only the launcher sets it, so a site writes none anywhere else."""

ENLARGE_VOLUME = "enlarge the site's volume (state.size in the chart)"
"""The remedy for a full disk in a pod."""


class Cause(StrEnum):
    """The failures that the launcher does not treat as a crash."""

    INVALID = "invalid"
    OUTAGE = "outage"
    REMOVED = "removed"
    REPLACED = "replaced"


class Failure(NamedTuple):
    """A cause, and its message for the user."""

    cause: Cause
    message: str


def is_in_pod() -> bool:
    """Return whether a launcher runs this site. Its user then chooses volumes, not folders."""
    return bool(os.environ.get(FAILURE_VARIABLE))


def record_failure(cause: Cause, message: str) -> None:
    """Write the record, if a launcher has asked for one."""
    name = os.environ.get(FAILURE_VARIABLE)
    if not name:
        return
    partial = Path(f"{name}.{os.getpid()}")  # several ranks may fail at once
    with suppress(OSError):  # the site's own error matters more
        partial.write_bytes(json.dumps({"cause": cause, "message": message}).encode())
        partial.replace(name)


def record_error(error: BaseException) -> None:
    """Record the error that ends a site, unless it is a crash."""
    match error:
        case MemberRemoved() if error.cause == REPLACED:
            record_failure(Cause.REPLACED, str(error))
        case MemberRemoved():
            record_failure(Cause.REMOVED, str(error))
        case StoreUnreachable() | StoreNotWritable():
            record_failure(Cause.OUTAGE, str(error))
        case ResourceError() | SettingsError() | UpdateError():
            record_failure(Cause.INVALID, str(error))


@contextmanager
def recording_errors() -> Iterator[None]:
    """Record an error that leaves the block."""
    try:
        yield
    except Exception as error:
        record_error(error)
        raise


@contextmanager
def recording_usage_errors() -> Iterator[None]:
    """Record an error of a block that only validates arguments."""
    try:
        yield
    except (TypeError, ValueError, SettingsError, UpdateError) as error:
        record_failure(Cause.INVALID, str(error))
        raise


def read_failure(path: Path) -> Failure | None:
    """Read a record. Returns None if it is missing or damaged."""
    try:
        record = json.loads(path.read_bytes())
        return Failure(Cause(record["cause"]), str(record["message"]))
    except OSError, ValueError, KeyError, TypeError:
        return None
