"""Remove the names that training wrappers add to a model's tensors."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

    import torch


class Wrappers(NamedTuple):
    """The attributes in which wrappers keep their module.

    Attributes:
        anywhere: Those of wrappers that may wrap any submodule.
        outermost: Those that a real submodule may have too. They count only if all names start
            with them.
    """

    anywhere: tuple[str, ...]
    outermost: tuple[str, ...]

    def strip(self, names: Iterable[str]) -> dict[str, str]:
        """Map each name to the name without these wrappers."""
        parts = {name: [p for p in name.split(".") if p not in self.anywhere] for name in names}
        while parts and any(
            all(len(rest) > 1 and rest[0] == prefix for rest in parts.values())
            for prefix in self.outermost
        ):
            parts = {name: rest[1:] for name, rest in parts.items()}
        return {name: ".".join(rest) for name, rest in parts.items()}


NEVER_WRITTEN = Wrappers(("_orig_mod",), ("module",))
"""``torch.compile`` and DistributedDataParallel. No release writes their names."""

ALL = Wrappers(
    (*NEVER_WRITTEN.anywhere, "_checkpoint_wrapped_module", "_fsdp_wrapped_module"),
    (*NEVER_WRITTEN.outermost, "_module", "_forward_module"),
)
"""Also activation checkpointing, FSDP, Opacus and Lightning Fabric. Stored models may have their
names, and an update of such a model must repeat them."""


def innermost(model: torch.nn.Module) -> torch.nn.Module:
    """Return the module inside the wrappers around a whole model."""
    while len(children := dict(model.named_children())) == 1:
        ((name, child),) = children.items()
        if name not in (*ALL.anywhere, *ALL.outermost):
            break
        model = child
    return model
