"""Keep a strategy that has lost its best score from overwriting the best checkpoint."""

from collections.abc import Iterator
from contextlib import contextmanager
from numbers import Real
from pathlib import Path

from gradsharding._tools.session.arguments import UsageError

_MARKER = "remembered"


@contextmanager
def noting_memory(strategy: object, folder: Path) -> Iterator[None]:
    """Leave a marker if the block changes a number in the strategy, or adds to a list or dict.

    Any other attribute that is merely replaced, such as the latest model, serves only one round.
    """
    before = {name: (value, _summary(value)) for name, value in vars(strategy).items()}
    yield
    for name, value in vars(strategy).items():
        earlier, summary = before.get(name, (None, None))
        if (value is earlier or isinstance(value, Real)) and _summary(value) != summary:
            (folder / _MARKER).write_text(name)


def check_memory(strategy: object, folder: Path) -> None:
    """Raise UsageError if an earlier run has left the marker."""
    marker = folder / _MARKER
    if marker.exists():
        raise UsageError(
            f"the strategy {type(strategy).__name__} has lost its {marker.read_text()!r} of the "
            "earlier rounds, so it may overwrite their checkpoints and logs. Copy those elsewhere "
            f"and delete {marker} to continue, or start again with --overwrite."
        )


def _summary(value: object) -> object:
    if isinstance(value, dict):
        return [repr(item) if isinstance(item, Real) else None for item in value.values()]
    if isinstance(value, list):
        return len(value)
    return repr(value) if isinstance(value, Real) else None
