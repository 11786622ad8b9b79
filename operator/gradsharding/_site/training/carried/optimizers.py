"""Inspect and discard an optimizer's state, whichever wrappers are around it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from gradsharding._site.training.carried.tensor_memory import count_non_finite

if TYPE_CHECKING:
    from collections.abc import Iterator

_STEP_SIZE_ESTIMATE = ("d", "d_max", "d_numerator", "numerator_weighted", "k", "step")
"""The state that D-Adaptation and Prodigy keep in their parameter groups."""


def nested_optimizers(optimizer: object) -> list[Any]:
    """List an optimizer and all those inside it. The list is empty for None.

    Each of accelerate, Lightning, Opacus and ZeroRedundancyOptimizer has its own attribute for that.
    """
    found = [] if optimizer is None else [optimizer]
    for outer in found:
        found.extend(inner for inner in _inner_optimizers(outer) if inner not in found)
    return found


def stepped_parameters(optimizer: object) -> Iterator[torch.Tensor]:
    """Yield the tensors that the innermost optimizers change. A wrapper may list others."""
    for nested in nested_optimizers(optimizer):
        if not _inner_optimizers(nested):
            for group in groups_of(nested):
                yield from group["params"]


def groups_of(optimizer: object) -> list[dict[str, Any]]:
    """Return the parameter groups. There are none for None, or for a wrapper that hides them."""
    return list(getattr(optimizer, "param_groups", ()))


def has_non_finite_state(optimizer: object) -> bool:
    """Check this rank's part of the state. An infinite second moment stops training as a NaN does."""
    states = [getattr(nested, "state", {}) for nested in nested_optimizers(optimizer)]
    # A wrapper usually shows the state of its optimizer, which should be read only once.
    tensors = {id(value): value for value in _leaves(states) if isinstance(value, torch.Tensor)}
    return any(map(count_non_finite, tensors.values()))


def discard_state(optimizer: object) -> None:
    """Make the optimizer step like a new one with the same learning rate."""
    for nested in nested_optimizers(optimizer):
        defaults = getattr(nested, "defaults", {})
        states = getattr(nested, "state", {})
        for parameter, state in list(states.items()):
            if "initial_accumulator_value" in defaults and "sum" in state:
                _restart_adagrad(state, defaults["initial_accumulator_value"])
            else:
                del states[parameter]
        if "d" in defaults and "growth_rate" in defaults:
            for group in groups_of(nested):
                _restart_estimate(group, defaults)


def _restart_adagrad(state: dict[str, Any], initial: float) -> None:
    """Reset the state in place, because older versions create it only in their constructor."""
    squares = state["sum"]
    squares.fill_(complex(initial, initial) if squares.is_complex() else initial)
    state["step"] *= 0  # a tensor or a number


def _restart_estimate(group: dict[str, Any], defaults: dict[str, Any]) -> None:
    """Reset the step size, which would explode now that its denominator has been discarded."""
    for key in _STEP_SIZE_ESTIMATE:
        if key in defaults:
            group[key] = defaults[key]
        else:
            group.pop(key, None)


def _inner_optimizers(optimizer: object) -> list[Any]:
    attributes = getattr(optimizer, "__dict__", {})
    return [value for value in _leaves(attributes) if _is_optimizer(value)]


def _is_optimizer(value: object) -> bool:
    # Not every wrapper derives from torch.optim.Optimizer.
    return hasattr(type(value), "step") and hasattr(value, "param_groups")


def _leaves(value: object) -> Iterator[object]:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _leaves(item)
    else:
        yield value
