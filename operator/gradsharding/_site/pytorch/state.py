"""Collect the tensors of a module, a state dict or a training checkpoint.

Their names lose what training wrappers add. A checkpoint may hold several state dicts, such as a
model and its moving average.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from gradsharding._site.model_files.left_out import (
    collected_warnings,
    holds_arrays,
    holds_values,
    warn_about_none,
    warn_left_out,
)
from gradsharding._site.pytorch.tensors import without_ties
from gradsharding.errors import UpdateError
from gradsharding.formats.header import listed, quoted

if TYPE_CHECKING:
    import torch

_WEIGHTS_KEYS = (
    "model_state_dict", "state_dict", "model", "model_state", "model_weights", "weights", "module",
    "net", "network",
)  # fmt: skip
"""The keys under which training checkpoints conventionally keep a model."""

_TRAINING_STATE = re.compile(r"[^.]*(optim|sched|scaler|rng|random)[^.]*|opt", re.IGNORECASE)
_MODULE_STATE = re.compile(r"(.*\.)?(_extra_state|_packed_params|_packed_weight|param)")
"""State dict entries that need not be tensors. ``param`` is the weights of a quantized RNN."""

_MAX_DEPTH = 4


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
        parts = {
            name: [part for part in name.split(".") if part not in self.anywhere] for name in names
        }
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


class UnclearWeightsError(UpdateError):
    """A mapping has several entries that may be the weights."""


@dataclass(frozen=True, slots=True)
class State:
    """A model's tensors, by their names without wrappers.

    Attributes:
        module: The module, if the tensors come from one.
        tensors: The detached tensors, in the model's order.
        spellings: Each tensor's names with wrappers, the one in the state dict first.
    """

    module: torch.nn.Module | None
    tensors: Mapping[str, torch.Tensor]
    spellings: Mapping[str, tuple[str, ...]]


def state_of(module: torch.nn.Module) -> State:
    """Return the tensors of a module. Raises UpdateError for duplicate names and lazy modules."""
    return _state(module, module.state_dict())


def state_to_save(source: Any, is_chosen: Callable[[str], bool]) -> State:
    """Return the weights in a module or mapping, and warn about its other values.

    Args:
        source: A module, a state dict, or a checkpoint that has one under a conventional key.
        is_chosen: Whether the caller's patterns select the entry with this name.

    Raises:
        UpdateError: It is unclear which entries are the weights.
    """
    import torch

    if isinstance(source, Mapping) and (key := _weights_key(source, is_chosen)) is not None:
        others = [
            str(name) for name, value in source.items() if name != key and holds_values(value)
        ]
        state = state_to_save(source[key], is_chosen)
        warn_left_out([*filter(is_chosen, others)], f"because the checkpoint's model is {key!r}")
        return state
    module = source if isinstance(source, torch.nn.Module) else None
    entries = source if module is None else module.state_dict()
    if not isinstance(entries, Mapping):
        raise UpdateError(
            f"cannot save a {type(source).__name__}: pass a torch.nn.Module, or a mapping of names "
            "to tensors"
        )
    entries = {name: _as_tensor(value) for name, value in entries.items()}
    others = [
        str(name)
        for name, value in entries.items()
        if not isinstance(value, torch.Tensor)
        and is_chosen(str(name))
        and (holds_values(value) or isinstance(value, torch.ScriptObject))
    ]
    if module is None:
        _reject_nested({str(name): value for name, value in entries.items()}, others)
        unset = [str(name) for name, value in entries.items() if value is None]
        warn_about_none([name for name in unset if is_chosen(name) and may_hold_weights(name)])
    warn_left_out(others, "which are not plain tensors and cannot be aggregated")
    return _state(module, entries)


def second_names(checkpoint: Mapping[str, Any]) -> list[str]:
    """List the names that ``save_update`` omits, because an earlier name has the same tensor."""
    with collected_warnings():  # saving reports them
        tensors = state_to_save(checkpoint, lambda _name: True).tensors
    kept = without_ties(tensors, tensors, ())
    return [name for name in tensors if name not in kept]


def warn_about_shared_gradients(entries: Mapping[str, Any], omitted: Collection[str]) -> None:
    """Warn about the tensors that were ``omitted`` as ties, but are probably equal gradients.

    Autograd returns one object for two parameters that are added, such as the biases of an RNN.
    A real tie is a parameter, or has a separate view for each name, as in a state dict.
    """
    import torch

    uses = Counter(id(value) for value in entries.values() if type(value) is torch.Tensor)
    repeated = {name for name in omitted if uses[id(entries.get(name))] > 1}
    # Detached gradients are separate views too. A shared RNN, unlike them, loses both biases.
    lone_biases = {name for name in omitted if name.replace("bias_hh", "bias_ih") not in omitted}
    warn_left_out(
        sorted(repeated | lone_biases),
        "which share their memory with another tensor, as tied weights do. If they are gradients "
        "of different parameters, clone them",
    )


def may_hold_weights(name: str) -> bool:
    """Check that an entry is not named like an optimizer's or a module's private state."""
    return not (_MODULE_STATE.fullmatch(name) or _TRAINING_STATE.fullmatch(name))


def _weights_key(checkpoint: Mapping[Any, Any], is_chosen: Callable[[str], bool]) -> str | None:
    import torch

    keys = [
        key
        for key in _WEIGHTS_KEYS
        if isinstance(checkpoint.get(key), (Mapping, torch.nn.Module))
        and holds_arrays(checkpoint[key])
    ]
    if len(keys) > 1:
        raise UnclearWeightsError(
            f"the checkpoint has several models ({listed(keys)}): save one of them, such as "
            f"checkpoint[{keys[0]!r}]"
        )
    # Patterns that reject the entry but select tensors next to it mean those tensors.
    is_flat = any(
        isinstance(value, torch.Tensor) and value.numel() > 1 and is_chosen(str(name))
        for name, value in checkpoint.items()
    )
    return next((key for key in keys if is_chosen(key) or not is_flat), None)


def _reject_nested(entries: Mapping[str, Any], others: list[str]) -> None:
    """Raise UpdateError if one of the other entries may hold weights."""
    nested = [
        name
        for name in others
        if holds_arrays(entries[name])
        and getattr(entries[name], "shape", None) != ()
        and may_hold_weights(name)
    ]
    if nested:
        raise UnclearWeightsError(
            f"the mapping has arrays nested in {listed(nested)}, so it is unclear which are "
            f"the weights: save only the entry with the weights, such as mapping[{quoted(nested[0])}]"
            ", flatten it into one mapping of names to tensors, or exclude these entries"
        )


def _as_tensor(value: Any) -> Any:
    """Convert a numeric numpy array. Return any other value unchanged."""
    import torch

    kind = type(value)
    is_array = kind.__module__.startswith("numpy") and kind.__name__ in ("ndarray", "memmap")
    if is_array and value.dtype.kind in "biufc" and value.dtype.char not in "gG":
        return torch.from_numpy(value.astype(value.dtype.newbyteorder("="), order="C"))
    return value


def _state(module: torch.nn.Module | None, entries: Mapping[Any, Any]) -> State:
    import torch

    found = {name: value for name, value in entries.items() if isinstance(value, torch.Tensor)}
    for name in found:
        if not isinstance(name, str):
            raise UpdateError(f"tensor name {quoted(repr(name))} is not a string: rename the key")
    tensors: dict[str, torch.Tensor] = {}
    spellings: dict[str, tuple[str, ...]] = {}
    shorter = NEVER_WRITTEN.strip(found)
    for name, plain in ALL.strip(found).items():
        if plain in tensors:
            raise UpdateError(
                f"duplicate tensor name {quoted(plain)} after stripping wrapper prefixes"
            )
        if torch.nn.parameter.is_lazy(found[name]):
            raise UpdateError(
                f"tensor {quoted(plain)} belongs to a lazy module and has no shape yet: "
                "call the model on one batch first"
            )
        tensors[plain] = found[name].detach()
        spellings[plain] = (name, shorter[name])
    return State(module, tensors, spellings)


def nested_mappings(checkpoint: Mapping[Any, Any], depth: int = _MAX_DEPTH) -> dict[str, Any]:
    """Return the mappings inside a checkpoint, by their keys joined with dots."""
    found: dict[str, Any] = {}
    for key, value in checkpoint.items():
        if depth and isinstance(value, Mapping):
            found[str(key)] = value
            for name, inner in nested_mappings(value, depth - 1).items():
                found.setdefault(f"{key}.{name}", inner)
    return found


def state_dict_keys(checkpoint: Mapping[Any, Any]) -> list[str]:
    """List the nested mappings that look like a model's weights, and not like training state."""
    return [
        key
        for key, mapping in nested_mappings(checkpoint).items()
        if all(map(may_hold_weights, key.split(".")))
        and any(getattr(value, "ndim", 0) for value in mapping.values())
    ]
