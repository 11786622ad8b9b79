"""Serialize the user's functions for the workers, together with the data that they capture.

cloudpickle sends the functions of a notebook or script by value, so a worker never runs that script.
"""

import io
import sys
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any

import cloudpickle

from gradsharding.sdk.session.arguments import UsageError

_CACHED_FUNCTION = type(cache(int))


def pack(value: object) -> bytes:
    """Serialize a value for ``Connection.recv``. Raises UsageError."""
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(value)
    except Exception as error:
        raise UsageError(
            f"cannot send the trial's functions to its workers: {error}. Create open files, "
            "connections and locks inside the function that uses them"
        ) from error
    return buffer.getvalue()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Also handles cached functions, and tensors that share memory."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self._storage_type = getattr(sys.modules.get("torch"), "TypedStorage", None)
        self._storages: dict[object, object] = {}

    def reducer_override(self, value: Any) -> Any:
        if type(value) is _CACHED_FUNCTION and not _is_importable(value):
            return _cached, (value.__wrapped__, value.cache_parameters())
        if type(value) is self._storage_type:
            # Each view wraps its storage in a new object, so ``images.chunk(100)`` would be sent
            # as 100 whole copies. torch.save also identifies a storage by _cdata.
            first = self._storages.setdefault((value._cdata, value.dtype), value)
            if first is not value:
                return _identity, (first,)
        return super().reducer_override(value)


def _identity(value: object) -> object:
    return value


def _is_importable(function: Any) -> bool:
    return function.__module__ != "__main__" and "<locals>" not in function.__qualname__


def _cached(function: Callable[..., object], parameters: dict[str, Any]) -> object:
    return lru_cache(**parameters)(function)
