"""Load a checkpoint with PyTorch's restricted loader, tolerating common types that hold only data.

The real classes are never allowed: NumPy's constructors trust their pickled state, and can be made
to treat a file's bytes as pointers. The stand-ins here only store or validate their arguments.
"""

import re
import threading
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import numpy as np

_LOCK = threading.Lock()
"""PyTorch keeps one list of allowed types for the whole process."""

_PLAIN_DTYPE = re.compile(r"[<>|=]?[biufcSU][0-9]+")


class _Record:
    """Stands in for an object, and keeps what it was pickled with."""

    state: Any = None

    def __init__(self, *arguments: Any) -> None:
        self.arguments = arguments

    def __setstate__(self, state: Any) -> None:
        self.state = state


class _Array(_Record):
    """Stands in for a NumPy array until ``_with_arrays`` replaces it."""


def _values(dtype: Any, data: Any) -> Any:
    """Decode numbers or text. Raises UnpicklingError for other dtypes, such as objects."""
    code = f"{dtype.state[1]}{dtype.arguments[0]}" if isinstance(dtype, _Record) else dtype.str
    if not _PLAIN_DTYPE.fullmatch(code):
        raise UnpicklingError(f"unsupported GLOBAL numpy.dtype({code})")
    return np.frombuffer(data, code)


def _scalar(dtype: Any, data: Any) -> Any:
    return _values(dtype, data).item()


def _with_arrays(value: Any) -> Any:
    """Replace the stand-ins of arrays in a value and its containers."""
    if isinstance(value, _Array):
        _, shape, dtype, is_fortran, data = value.state
        return _values(dtype, data).reshape(shape, order="F" if is_fortran else "C").copy()
    if isinstance(value, dict):
        return {key: _with_arrays(entry) for key, entry in value.items()}
    return [*map(_with_arrays, value)] if isinstance(value, list | tuple) else value


_STAND_INS: dict[str, Any] = {
    **dict.fromkeys(
        ("argparse.Namespace", "types.SimpleNamespace", "numpy.dtype", "numpy.ndarray"), _Record
    ),
    **{f"datetime.{name}": _Record for name in ("date", "datetime", "timedelta", "timezone")},
    **{
        f"{module}.{name}": _Record
        for module in ("pathlib", "pathlib._local")  # the latter in Python 3.13
        for name in ("PosixPath", "PurePosixPath", "WindowsPath", "PureWindowsPath")
    },
    **{
        f"numpy.{core}.multiarray.{name}": stand_in
        for core in ("core", "_core")  # NumPy 1 and 2
        for name, stand_in in (("scalar", _scalar), ("_reconstruct", _Array))
    },
}


def load_restricted(path: Path, *, mmap: bool) -> Any:
    """Load a checkpoint without running its code. Raises whatever ``torch.load`` raises."""
    import torch

    def load() -> Any:
        return torch.load(str(path), map_location="cpu", weights_only=True, mmap=mmap)

    with _LOCK:
        try:
            return load()
        except UnpicklingError:
            # Other threads also see the stand-ins, so they are installed only when needed.
            # The types that the application has allowed keep their meaning.
            allowed = {
                safe_global[1]
                if isinstance(safe_global, tuple)
                else f"{safe_global.__module__}.{safe_global.__qualname__}"
                for safe_global in torch.serialization.get_safe_globals()
            }
            added = [
                (stand_in, name) for name, stand_in in _STAND_INS.items() if name not in allowed
            ]
            with torch.serialization.safe_globals(added):
                return _with_arrays(load())
