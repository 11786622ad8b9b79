"""The request to check a user's function without any update, and the response to it.

It is sent in place of a task. An earlier reducer therefore rejects it as an invalid task.
"""

from typing import NamedTuple

from gradsharding_reducer.custom.declaration import CustomFunction, read_function
from gradsharding_reducer.document import VERSION, Reader, canonical_json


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


def is_check_request(document: bytes) -> bool:
    """Recognize the request by its first key, because parsing a large task twice would be slow."""
    return document.startswith(b'{"check":')


def read_check_request(document: bytes) -> CustomFunction:
    """Parse the request. Raises ContractError."""
    reader = Reader.of(document, "task")
    function = read_function(reader.object("check"))
    reader.end()
    return function
