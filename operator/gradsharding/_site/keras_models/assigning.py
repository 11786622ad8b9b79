"""Assign new weights to a Keras model, so that its next call, fit or prediction uses them."""

import sys
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import numpy as np

from gradsharding._site.keras_models.state import KerasState
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted

type Replacement = Callable[[str, Any], Any]
"""Maps a tensor's name and old value to the new value, or to the old one if there is none."""

_loaded: WeakSet[Any] = WeakSet()
"""The Normalization layers that have had a load. A worker may reuse them for another site."""


def assign(state: KerasState, replacement: Replacement) -> None:
    """Replace the values of the variables. Raises UpdateError before it changes any."""
    keras = sys.modules["keras"]
    _check_checksums(state, replacement)
    normalizations = {
        prefix: layer
        for prefix, layer in state.layers.items()
        if isinstance(layer, keras.layers.Normalization) and f"{prefix}mean" in state.variables
    }
    changed = [prefix for prefix in normalizations if _changes(state, prefix, replacement)]
    for name, old in state.variables.items():
        new = replacement(name, old)
        if new is not old:
            old.variable.assign(new)
    _loaded.update(normalizations.values())
    if not changed:
        return
    # Normalization computes with copies of its variables. Other layers must not be finalized:
    # Discretization would erase its bins.
    for prefix in changed:
        normalizations[prefix].finalize_state()
    for layer in state.layers.values():
        if isinstance(layer, keras.Model):  # whose compiled functions hold the old copies
            _rebuild_functions(layer)


def _rebuild_functions(model: Any) -> None:
    """Resetting them to None would crash a ``fit`` whose callback loads the weights."""
    for kind in ("train", "test", "predict"):
        if getattr(model, f"{kind}_function", None) is not None:
            getattr(model, f"make_{kind}_function")(force=True)


def _check_checksums(state: KerasState, replacement: Replacement) -> None:
    for name, checksum in state.checksums.items():
        if replacement(name, checksum) != checksum:
            raise UpdateError(
                f"{quoted(name)} differs, so this layer has another vocabulary, other bins or "
                "another lora_alpha than the model to load: build it with those of the initial "
                "model, instead of calling adapt()"
            )


def _changes(state: KerasState, prefix: str, replacement: Replacement) -> bool:
    """Check whether a Normalization gets other statistics. Raises UpdateError if it gets none."""
    old_mean = state.variables[f"{prefix}mean"]
    old_variance = state.variables[f"{prefix}variance"]
    mean = np.asarray(replacement(f"{prefix}mean", old_mean))
    variance = np.asarray(replacement(f"{prefix}variance", old_variance))
    if np.array_equal(mean, old_mean[()]) and np.array_equal(variance, old_variance[()]):
        return False
    is_unadapted = not mean.any() and (variance == 1).all()
    if is_unadapted and state.layers[prefix] not in _loaded:
        raise UpdateError(
            f"the layer {quoted(prefix.removesuffix('/'))} is adapted here, but not in the model "
            "to load, whose zeros and ones would replace its statistics: adapt the initial model"
        )
    return True
