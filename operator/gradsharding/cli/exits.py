"""Map errors to exit statuses and to the reason codes that ``--json`` prints."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from typer import BadParameter

from gradsharding.errors import (
    DeployFailed,
    MemberRemoved,
    ObjectGone,
    ResourceError,
    RoundFailed,
    SettingsError,
    StoreError,
    StoreRefused,
    StoreUnsupported,
    TooManyObjects,
    UpdateError,
)
from gradsharding.errors.reason import AnyReason, Reason

# The base of all usage errors. Older Typer releases, which Flower requires, take it from Click or
# from a private copy of Click, so no import works for all of them.
if TYPE_CHECKING:
    from typer import TyperException

    CommandError = TyperException
else:
    CommandError = next(base for base in BadParameter.__mro__ if Exception in base.__bases__)

DONE = 0
INTERNAL = 1
"""An unexpected exception, which indicates a bug."""
INVALID = 2
"""The resource file, settings or command line are invalid."""
FAILED = 3
STORE = 4
"""The store is unreachable, denies a request or lacks a required feature."""
REMOVED = 5
"""The invitation of a member was revoked."""
INTERRUPTED = 130


class Interrupted(BaseException):
    """Ctrl-C or SIGTERM, with optional advice for the user.

    Derives from BaseException so that ``except Exception`` does not swallow it.
    """


@contextmanager
def usage_errors() -> Iterator[None]:
    """Report a UsageError of the SDK as a bad parameter, which refers to the command's help."""
    from gradsharding._tools.session.arguments import UsageError

    try:
        yield
    except UsageError as error:
        raise BadParameter(str(error)) from None


def describe_system_error(error: BaseException) -> str:
    """Describe an error of this machine or its file systems; return "" for any other error."""
    if isinstance(error, MemoryError):
        return "out of memory: free some memory or raise the memory limit of this process"
    if not isinstance(error, OSError) or not error.errno:
        return ""
    if not error.filename and _is_of_network(error):
        return ""  # the transport should have reported it as an error of the store
    where = f": {error.filename}" if error.filename else ""
    return f"{error.strerror}{where}"


def _is_of_network(error: OSError) -> bool:
    return isinstance(error, ConnectionError) or type(error).__module__ in ("ssl", "socket")


def status_and_reason(error: BaseException) -> tuple[int, AnyReason]:
    """Return the exit status and reason code for an error."""
    match error:
        case ResourceError():
            return INVALID, Reason.INVALID_MANIFEST
        case SettingsError():
            return INVALID, Reason.INVALID_SETTINGS
        case UpdateError():
            return INVALID, Reason.UPDATE_REJECTED
        case CommandError():
            return INVALID, Reason.INVALID_USAGE
        case RoundFailed() | DeployFailed():
            return FAILED, error.reason
        case MemberRemoved():
            return REMOVED, Reason.MEMBER_REMOVED
        case StoreRefused():
            return STORE, Reason.STORE_REFUSED
        case StoreUnsupported():
            return STORE, Reason.STORE_UNSUPPORTED
        case TooManyObjects():
            return STORE, Reason.TOO_MANY_OBJECTS
        case ObjectGone():
            return STORE, Reason.OBJECT_GONE
        case StoreError():
            return STORE, Reason.STORE_UNREACHABLE
        case OSError() | MemoryError() if describe_system_error(error):
            return FAILED, Reason.MACHINE_TROUBLE
        case Interrupted() | KeyboardInterrupt():
            return INTERRUPTED, Reason.INTERRUPTED
        case _:
            return INTERNAL, Reason.INTERNAL_ERROR
