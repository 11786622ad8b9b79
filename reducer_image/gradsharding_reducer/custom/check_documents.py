"""The request to check a user's function without any update, and the response to it.

It is sent in place of a task. An earlier reducer therefore rejects it as an invalid task.
"""

from typing import NamedTuple

from gradsharding_reducer.custom.declaration import CustomFunction, read_function
from gradsharding_reducer.document import VERSION, Reader, canonical_json

_WAKE_FILE = "_gradsharding_wake.py"
_MAX_HOLD_SECONDS = 1.0


class CheckResult(NamedTuple):
    """``error`` is empty if the check found no mistake."""

    is_available: bool = True
    error: str = ""

    def to_json(self) -> bytes:
        """Serialize the response."""
        return canonical_json({"version": VERSION, **self._asdict()})

    @staticmethod
    def from_json(document: bytes | str) -> CheckResult:
        """Parse a response. Raises ContractError."""
        reader = Reader.of(document, "result")
        result = CheckResult(reader.boolean("is_available"), reader.string("error"))
        reader.end()
        return result


def check_request(function: CustomFunction) -> bytes:
    """Serialize the request."""
    return canonical_json({"check": function.to_document(), "version": VERSION})


def wake_request(seconds: float) -> bytes:
    """Serialize a request that only starts a reducer, and keeps it busy for ``seconds``.

    It asks for a file that no reducer has. A release that knows no wakes responds to that at once,
    whereas it would raise an error for any new kind of request, and trigger its owner's alarms.
    """
    return check_request(CustomFunction(_WAKE_FILE, "wake", "0" * 64, (), {"seconds": seconds}))


def seconds_to_hold(request: bytes) -> float:
    """Return the time that a wake asks for, or 0 for a real check. Raises ContractError."""
    function = read_check_request(request)
    seconds = function.parameters.get("seconds")
    if function.file != _WAKE_FILE or not isinstance(seconds, float):
        return 0.0
    return max(0.0, min(seconds, _MAX_HOLD_SECONDS))


def is_check_request(document: bytes) -> bool:
    """Recognize the request by its first key, because parsing a large task twice would be slow."""
    return document.startswith(b'{"check":')


def read_check_request(document: bytes) -> CustomFunction:
    """Parse the request. Raises ContractError."""
    reader = Reader.of(document, "task")
    function = read_function(reader.object("check"))
    reader.end()
    return function
