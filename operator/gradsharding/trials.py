"""Run a whole federation on this machine, with its own store and sites, all in one folder."""

import sys
from typing import TYPE_CHECKING

from gradsharding._tools.trials.errors import TrialFailed

if TYPE_CHECKING:
    from gradsharding._site.joining.functions import Site
    from gradsharding._tools.trials.python.simulation import Trial, simulate

__all__ = ["Site", "Trial", "TrialFailed", "simulate"]

if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        """Load the coordinator on first use, because workers and other commands do not need it."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if name == "Site":
            from gradsharding._site.joining.functions import Site

            return Site
        if sys.platform == "win32":
            raise ModuleNotFoundError("trials do not run on Windows: use WSL 2, Linux or macOS")
        try:
            from gradsharding._tools.trials.python import simulation
        except ModuleNotFoundError as error:
            raise ModuleNotFoundError(
                f"trials need the package {error.name}: run pip install '.[demo]' in the checkout",
                name=error.name,
            ) from error
        return getattr(simulation, name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
