"""Read and write task and result JSON, validating every field and rejecting unknown ones."""

import json
import sys
from collections.abc import Callable, Iterator
from typing import Any

MAX_FLOAT = sys.float_info.max
MAX_INTEGER = 2**63

VERSION = 1
"""The format version of tasks and results. Others are rejected: guessing could change bits."""


MAX_BRACKETS = 1_000_000
"""The limit on JSON arrays and objects, twice what the largest tasks need.

Each takes up to 200 bytes of memory for two bytes of text.
"""


class ContractError(ValueError):
    """A document is not a valid task or result of this version. The message names the field."""


def canonical_json(document: Any) -> bytes:
    """Serialize deterministically, so that equal documents have equal bytes.

    Args:
        document: A JSON-serializable value.

    Returns:
        ASCII JSON with sorted keys and no spaces.

    Raises:
        ValueError: The document contains NaN or an infinity.
    """
    return json.dumps(document, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


class Reader:
    """Consumes the fields of one JSON object. Call ``end`` last to reject unknown fields."""

    def __init__(self, value: Any, path: str) -> None:
        if not isinstance(value, dict):
            raise ContractError(f"{path} must be a JSON object, not {type(value).__name__}")
        self._values = dict(value)
        self._path = path

    @staticmethod
    def of(document: bytes | str, path: str) -> Reader:
        text = document.encode(errors="replace") if isinstance(document, str) else document
        if text.count(b"[") + text.count(b"{") > MAX_BRACKETS:
            raise ContractError(f"{path} contains too many JSON arrays and objects")
        try:
            value = json.loads(document)
        except (ValueError, RecursionError) as error:
            raise ContractError(f"{path} is not valid JSON: {error}") from None
        reader = Reader(value, path)
        version = reader.integer("version", 0)
        if version != VERSION:
            raise ContractError(
                f"{path}.version is {version}, but this build supports only version {VERSION}: "
                "use a reducer from the same release as the operator"
            )
        return reader

    def take(self, name: str) -> Any:
        try:
            return self._values.pop(name)
        except KeyError:
            raise ContractError(f"{self._path}.{name} is missing") from None

    def integer(self, name: str, low: int, high: int = MAX_INTEGER) -> int:
        value = self.take(name)
        if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
            raise ContractError(f"{self._path}.{name} must be an integer from {low} to {high}")
        return value

    def number(self, name: str) -> float:
        value = self.take(name)
        if not _is_finite(value) or value < 0:
            raise ContractError(f"{self._path}.{name} must be a non-negative number")
        return float(value)

    def boolean(self, name: str) -> bool:
        value = self.take(name)
        if not isinstance(value, bool):
            raise ContractError(f"{self._path}.{name} must be true or false")
        return value

    def string(self, name: str) -> str:
        value = self.take(name)
        if not isinstance(value, str):
            raise ContractError(f"{self._path}.{name} must be a string")
        return value

    def strings(self, name: str) -> tuple[str, ...]:
        values = self._list(name)
        if not all(isinstance(value, str) for value in values):
            raise ContractError(f"{self._path}.{name} must be a list of strings")
        return tuple(values)

    def choice[T](self, name: str, kinds: type[T]) -> T:
        value = self.string(name)
        try:
            return kinds(value)  # type: ignore[call-arg]
        except ValueError:
            raise ContractError(
                f"{self._path}.{name} has the unsupported value {value!r:.80}"
            ) from None

    def optional(self, name: str, read: str, *arguments: Any) -> Any:
        if self._values.get(name, ...) is None:
            self._values.pop(name)
            return None
        return getattr(self, read)(name, *arguments)

    def has(self, name: str) -> bool:
        """Check whether an optional field is present."""
        return name in self._values

    def object(self, name: str) -> Reader:
        return Reader(self.take(name), f"{self._path}.{name}")

    def objects(self, name: str) -> Iterator[Reader]:
        """Yield a reader for each object of a list, and ``end`` it once it has been read."""
        rows = enumerate(self._list(name))
        for reader in [Reader(value, f"{self._path}.{name}[{i}]") for i, value in rows]:
            yield reader
            reader.end()

    def tuples[T](self, name: str, make: Callable[..., T], *types: type) -> tuple[T, ...]:
        """Convert fixed-length lists, such as extents, with ``make``. Integers are 0 to 2^63.

        Rows are replaced in place: a task may have 100,000 of them, and a second copy would
        determine its peak memory.
        """
        rows = self._list(name)
        for i, row in enumerate(rows):
            if (
                not isinstance(row, list)
                or len(row) != len(types)
                or not all(map(_is_plain, row, types, strict=True))
            ):
                raise ContractError(
                    f"{self._path}.{name}[{i}] must be a list of {', '.join(type_.__name__ for type_ in types)}"
                )
            rows[i] = make(*row)
        return tuple(rows)

    def lists_of_numbers(self, name: str) -> tuple[tuple[float, ...], ...]:
        """Read lists of finite numbers."""
        rows = self._list(name)
        for row in rows:
            if not isinstance(row, list) or not all(map(_is_finite, row)):
                raise ContractError(f"{self._path}.{name} must be lists of numbers")
        return tuple(tuple(map(float, row)) for row in rows)

    def _list(self, name: str) -> list[Any]:
        value = self.take(name)
        if not isinstance(value, list):
            raise ContractError(f"{self._path}.{name} must be a list")
        return value

    def mapping(self, name: str, kinds: type | tuple[type, ...]) -> dict[str, Any]:
        """Read an object with values of these types.

        Numbers must be finite. Booleans are accepted only if ``bool`` itself is listed.
        """
        value = self.take(name)
        allowed = kinds if isinstance(kinds, tuple) else (kinds,)
        if not isinstance(value, dict) or not all(
            isinstance(item, kinds)
            and (bool in allowed or not isinstance(item, bool))
            and (isinstance(item, bool) or not isinstance(item, int | float) or _is_finite(item))
            for item in value.values()
        ):
            raise ContractError(f"{self._path}.{name} must be an object of scalar values")
        return value

    def end(self) -> None:
        if self._values:
            name = repr(min(self._values))[1:-1]  # escaped, without the quotes
            raise ContractError(f"{self._path}.{name:.80} is not a field of version {VERSION}")

    def fail(self, message: str) -> ContractError:
        return ContractError(f"{self._path}{message}")


def _is_finite(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) <= MAX_FLOAT


def _is_plain(value: Any, kind: type) -> bool:
    """Check for exactly this type (a bool is not an int), and that an integer is in range."""
    return type(value) is kind and (not isinstance(value, int) or 0 <= value <= MAX_INTEGER)
