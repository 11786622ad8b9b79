"""Parse untrusted JSON strictly, rejecting anything ambiguous, or else leniently."""

import json
from collections.abc import Callable
from typing import Any, NoReturn

from gradsharding.errors import UpdateError
from gradsharding.formats.header import quoted

MAX_BRACKETS = 1_000_000
"""Maximum arrays and objects. Two bytes of text can take 200 bytes of memory once parsed. A valid
16 MiB header has fewer, at three per tensor."""

_BYTES_PER_BRACKET = 17
"""A text above 16 MiB, which is never an update's, may have as many as a valid header of its length.
A patch needs that, because the brackets in its metadata count too."""


def read_object(
    text: bytes, what: str, pack: Callable[[dict[str, Any]], Any] | None = None
) -> dict[str, Any]:
    """Parse a JSON object. ``what`` names the document in error messages.

    ``pack`` replaces each inner object as soon as it is parsed, to save memory.
    Raises UpdateError for invalid JSON and for duplicate keys.
    """
    fields: dict[str, Any] = {}

    def unique(pairs: list[tuple[str, Any]]) -> Any:
        nonlocal fields
        fields = dict(pairs)
        if len(fields) != len(pairs):
            seen: set[str] = set()
            name = next(name for name, _ in pairs if name in seen or seen.add(name))  # type: ignore[func-returns-value]
            raise UpdateError(f"the {what} has a duplicate key {quoted(name)}")
        return fields if pack is None else pack(fields)

    def reject_constant(constant: str) -> NoReturn:
        raise UpdateError(f"the {what} is not valid JSON: {constant} is not allowed")

    if not text.startswith(b"{"):
        raise UpdateError(f"the {what} is not a JSON object")
    brackets = text.count(b"{") + text.count(b"[")
    if brackets > max(MAX_BRACKETS, len(text) // _BYTES_PER_BRACKET):
        raise UpdateError(f"the {what} contains too many JSON arrays and objects")
    try:
        json.loads(text.decode(), object_pairs_hook=unique, parse_constant=reject_constant)
    except UnicodeDecodeError:
        raise UpdateError(f"the {what} is not valid UTF-8") from None
    except json.JSONDecodeError as error:
        raise UpdateError(f"the {what} is not valid JSON: {error}") from None
    except RecursionError:
        raise UpdateError(f"the {what} is nested too deeply") from None
    except ValueError:  # from int(): more than sys.get_int_max_str_digits()
        raise UpdateError(f"the {what} contains a number with too many digits") from None
    return fields  # the outermost object is the last to end


def read_versioned(text: str, key: str, version: int) -> dict[str, Any]:
    """Parse the JSON object in a metadata value. Raises UpdateError unless it has ``version``."""
    document = read_object(text.strip().encode(errors="surrogatepass"), f"value of {key}")
    found = document.get("version")
    if type(found) is not int:
        raise UpdateError(f'invalid {key}: expected an integer under "version"')
    if found != version:
        raise UpdateError(
            f"{key} has version {found!s:.20}, but this release reads version {version}: "
            "upgrade gradsharding"
        )
    return document


def json_fields(text: str | bytes) -> dict[str, Any]:
    """Parse another library's JSON object. Anything else has no fields."""
    try:
        document = json.loads(text)
    except ValueError, RecursionError:
        return {}
    return document if isinstance(document, dict) else {}
