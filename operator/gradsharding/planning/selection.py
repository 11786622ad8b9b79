"""Select the tensors that a round aggregates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding.formats.selection import TensorPatterns, check_selected

if TYPE_CHECKING:
    from gradsharding.api.spec import RoundSpec

__all__ = ["Selection", "check_selected"]


class Selection(TensorPatterns):
    """The patterns of a round's ``spec.updates.tensors``."""

    @staticmethod
    def asked(spec: RoundSpec) -> Selection | None:
        """Return the spec's selection, or None if the round uses all tensors."""
        tensors = spec.updates.tensors
        return Selection(tensors.include, tensors.exclude) if tensors is not None else None
