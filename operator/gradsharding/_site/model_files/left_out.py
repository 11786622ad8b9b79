"""Detect values that are not saved or loaded, and warn about them."""

import gc
import inspect
import warnings
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from contextvars import ContextVar
from numbers import Number
from typing import Any

from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.header import listed

_CONTAINERS = (Mapping, Sequence, AbstractSet)
_collected: ContextVar[list[ModelWarning] | None] = ContextVar("collected", default=None)


@contextmanager
def collected_warnings() -> Iterator[list[ModelWarning]]:
    """Collect what ``warn`` reports in this thread, instead of issuing it.

    ``warnings.catch_warnings`` would affect all threads.
    """
    found: list[ModelWarning] = []
    token = _collected.set(found)
    try:
        yield found
    finally:
        _collected.reset(token)


def warn(code: WarningCode, message: str) -> None:
    """Issue a ModelWarning that points to the first caller outside this package."""
    if (collected := _collected.get()) is not None:
        collected.append(ModelWarning(code, message))
        return
    frame = inspect.currentframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").startswith("gradsharding."):
        frame = frame.f_back
        level = level + 1
    warnings.warn(ModelWarning(code, message), stacklevel=level)


def warn_left_out(names: Sequence[str], cause: str) -> None:
    """Name the entries that an update lacks, if any. ``cause`` continues the sentence."""
    if names:
        warn(
            WarningCode.TENSORS_LEFT_OUT,
            f"the update leaves out {listed(sorted(names))}, {cause}. "
            "If that is intended, add them to exclude.",
        )


def warn_about_none(names: Sequence[str]) -> None:
    """Name the entries of a flat mapping that are None, as an unused parameter's gradient is."""
    advice = "Every site must send the same tensors, so save zeros for a missing gradient"
    warn_left_out(names, f"which are None. {advice}")


def holds_arrays(value: Any, *, counts_scalars: bool = True) -> bool:
    """Check whether a value is an array, or a container or object from which one is reachable."""
    pending = [value]
    seen = {}
    while pending:
        held = pending.pop()
        is_code = inspect.isclass(held) or inspect.ismodule(held) or inspect.isroutine(held)
        if is_code or id(held) in seen or isinstance(held, (str, bytes, range)):
            continue
        seen[id(held)] = held
        if hasattr(type(held), "dtype") and hasattr(type(held), "shape"):
            if counts_scalars or held.shape != ():
                return True
        elif isinstance(held, Mapping):
            pending.extend(held.values())
        elif isinstance(held, _CONTAINERS):
            pending.extend(held)
        elif hasattr(held, "__dict__") or hasattr(held, "__slots__"):
            pending.extend(gc.get_referents(held))  # attributes and slots alike
    return False


def holds_values(value: Any) -> bool:
    """Check whether a value holds arrays, is a number, or is a container with numbers."""
    if isinstance(value, _CONTAINERS) and not isinstance(value, str) and not holds_arrays(value):
        return any(map(holds_values, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, Number) or holds_arrays(value)
