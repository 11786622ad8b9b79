"""Replace methods of a Trainer's parts, where Lightning has no hook, and keep it picklable.

A DataLoader's worker gets a pickled Trainer if it uses a method of a DataModule, say to collate.
"""

from __future__ import annotations

import functools
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class LocalFunction:
    """A function that becomes None when it is pickled. No worker has a use for it."""

    def __init__(self, function: Callable[..., Any]) -> None:
        functools.update_wrapper(self, function)
        self._function = function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the function."""
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()


@contextmanager
def replaced(owner: Any, name: str, replacement: Callable[..., Any]) -> Iterator[None]:
    """Replace a method within the block."""
    method = getattr(owner, name)
    setattr(owner, name, LocalFunction(replacement))
    try:
        yield
    finally:
        setattr(owner, name, method)


def preceded(owner: Any, name: str, hook: Callable[..., None]) -> AbstractContextManager[None]:
    """Call a hook with the same arguments before each call of a method within the block."""
    method = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        hook(*args, **kwargs)
        return method(*args, **kwargs)

    return replaced(owner, name, call)
