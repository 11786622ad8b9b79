"""Custom: a user's function turns the deltas of all sites into the step from the base."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.methods.base import FoldRequest, Shape
from gradsharding_reducer.methods.krum import MAX_UPDATES
from gradsharding_reducer.methods.server_step import SteppingMethod
from gradsharding_reducer.tiles import CALL_BYTES

if TYPE_CHECKING:
    from pathlib import Path

    from gradsharding_reducer.custom.declaration import CustomFunction, Sites
    from gradsharding_reducer.methods.base import ServerFold

STATE_VECTORS = ("state0", "state1")


class Custom(SteppingMethod):
    """The registry's instance has no function, and declares only what all functions share.

    Planning needs the ``function``, and folding also the ``sites``. ``path`` is that of ``load``.
    """

    name = "Custom"
    shape = Shape.GATHER
    takes_clipping = False
    most_updates = MAX_UPDATES
    # For the arguments, the function's temporary arrays, BLAS, and the sites' facts in the task.
    heap_bytes = 32 * CALL_BYTES

    def __init__(
        self,
        function: CustomFunction | None = None,
        sites: Sites | None = None,
        path: Path | None = None,
    ) -> None:
        self._function = function
        self._sites = sites
        self._path = path
        needs = () if function is None else function.needs
        self.vectors: tuple[str, ...] = STATE_VECTORS if "state" in needs else ()  # type: ignore[misc]
        self.needs_gram: bool = "gram" in needs  # type: ignore[misc]

    def calculation(self, sources: int) -> float:
        return sources  # the function is unknown, so assume that it takes as long as the reading

    def _stepped(self, request: FoldRequest) -> ServerFold:
        from gradsharding_reducer.methods.folds.custom import CustomFold  # loads numpy

        assert self._function is not None
        assert self._sites is not None
        return CustomFold(request, self._function, self._sites, self._path)
