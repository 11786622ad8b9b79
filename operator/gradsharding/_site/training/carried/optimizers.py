"""Inspect and discard an optimizer's state, whichever wrappers are around it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeGuard

import torch

from gradsharding._site.training.carried.tensor_memory import count_non_finite

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_STEP_SIZE_ESTIMATE = ("d", "d_max", "d_numerator", "numerator_weighted", "k", "step")
"""The state that D-Adaptation and Prodigy keep in their parameter groups."""

_STARTS_AT_ZERO = (
    "step",
    "exp_avg",
    "exp_avg_sq",
    "max_exp_avg_sq",
    "exp_inf",
    "square_avg",
    "grad_avg",
    "acc_delta",
    "momentum_buffer",
    "ax",
    "prev",
)
"""State of the optimizers in ``torch.optim``."""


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
        captured = {id(parameter): group for parameter, group in _capturable(nested)}
        for parameter, state in list(states.items()):
            if "initial_accumulator_value" in defaults and "sum" in state:
                _restart_adagrad(state, defaults["initial_accumulator_value"])
            elif id(parameter) in captured and _can_restart(state):
                _restart(state, float(captured[id(parameter)]["lr"]))
            else:
                del states[parameter]
        if "d" in defaults and "growth_rate" in defaults:
            for group in groups_of(nested):
                _restart_estimate(group, defaults)


def discard_gradients(parameters: Iterable[torch.Tensor], optimizer: object) -> None:
    """Remove the gradients, or zero those to which a CUDA graph may go on writing."""
    captured = {
        id(parameter)
        for nested in nested_optimizers(optimizer)
        for parameter, _ in _capturable(nested)
    }
    for parameter in parameters:
        if id(parameter) in captured and _is_dense(parameter.grad):
            parameter.grad.detach().zero_()
        else:
            parameter.grad = None


def _capturable(optimizer: object) -> Iterator[tuple[torch.Tensor, dict[str, Any]]]:
    """Yield each parameter, with its group, whose step a CUDA graph may have captured.

    A graph keeps using the same memory. See
    https://docs.pytorch.org/docs/stable/notes/cuda.html#cuda-graphs.
    """
    for group in groups_of(optimizer):
        # SGD needs no flag for that. With dampening, a momentum of zero would differ from none.
        is_sgd = isinstance(optimizer, torch.optim.SGD) and not group.get("dampening")
        for parameter in group["params"]:
            if group.get("capturable") or (is_sgd and parameter.is_cuda):
                yield parameter, group


def _first_values(rate: float) -> dict[str, float]:
    """Return the state of a new optimizer. Only NAdam, ASGD and Rprop have more than zeros."""
    others = {"mu_product": 1.0, "mu": 1.0, "eta": rate, "step_size": rate}
    return dict.fromkeys(_STARTS_AT_ZERO, 0.0) | others


def _can_restart(state: dict[str, Any]) -> bool:
    """False for another library's state, whose first values are unknown."""
    return state.keys() <= _first_values(0).keys() and all(map(_is_dense, state.values()))


def _is_dense(value: object) -> TypeGuard[torch.Tensor]:
    """False for a sparse embedding's gradient or momentum, which cannot be filled in place."""
    return isinstance(value, torch.Tensor) and value.layout == torch.strided


def _restart(state: dict[str, torch.Tensor], rate: float) -> None:
    first = _first_values(rate)
    for key, tensor in state.items():
        _fill(tensor, first[key])


def _fill(tensor: torch.Tensor, value: float) -> None:
    tensor.fill_(complex(value, value) if tensor.is_complex() else value)


def _restart_adagrad(state: dict[str, Any], initial: float) -> None:
    """Reset the state in place, because older versions create it only in their constructor."""
    _fill(state["sum"], initial)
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
