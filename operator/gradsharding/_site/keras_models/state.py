"""Collect what travels of a Keras model: its weights, and checksums of what gives them meaning."""

import sys
import zlib
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradsharding._site.keras_models.names import is_keras, named_layers, named_variables
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.metadata.buffers import buffers_mark


class VariableArray:
    """A variable as an array, which is copied from its device only when it is read."""

    def __init__(self, variable: Any) -> None:
        self.variable = variable
        self.shape = tuple(variable.shape)
        # A variable of dtype "int" has 64 bits with TensorFlow, and 32 with the other backends.
        self.dtype = np.dtype("int64" if variable.dtype == "int32" else variable.dtype)

    def __getitem__(self, piece: Any) -> Any:
        whole = self.variable.value
        values = sys.modules["keras"].ops.convert_to_numpy(whole if piece == () else whole[piece])
        return values.astype(self.dtype, copy=False)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        return np.asarray(self[()], dtype, copy=copy)


@dataclass(frozen=True)
class KerasState:
    """The parts of a model, by name.

    Attributes:
        layers: The model and its layers, by the prefix of their variables' names.
        variables: Everything in ``model.weights``.
        checksums: One for each layer with a vocabulary, bins or ``lora_alpha``. They are tensors,
            because a trainer function returns no metadata.
        buffers: The variables that were not declared as trainable.
    """

    layers: dict[str, Any]
    variables: dict[str, VariableArray]
    checksums: dict[str, NDArray[np.int64]]
    buffers: frozenset[str]

    @property
    def arrays(self) -> dict[str, Any]:
        """The tensors of the model's file."""
        return {**self.variables, **self.checksums}

    def mark(self, names: Collection[str]) -> dict[str, str]:
        """Return the mark of buffers for a file with these tensors."""
        arrays = self.arrays
        floats = {name for name in names if "float" in arrays[name].dtype.name}
        return buffers_mark(self.buffers & floats, floats)


def keras_state(model: Any) -> KerasState:
    """Name the parts of a model. Raises UpdateError if some of its state would be left out."""
    if not is_keras(model):
        kind = type(model)
        raise UpdateError(
            f"expected a model of Keras 3, not {kind.__module__}.{kind.__name__}: "
            "build it with the package keras"
        )
    if hasattr(model, "jax_state_sync"):  # during fit, JAX holds the values outside the variables
        model.jax_state_sync()
    layers = list(named_layers(model))
    # A wrapper that is never called, as that of a GAN, stays unbuilt although it is complete.
    if not model.built and not (layers[1:] and all(layer.built for _, layer in layers[1:])):
        raise UpdateError(
            "the model is not built: begin it with keras.Input, or call it on a batch"
        )
    variables: dict[str, VariableArray] = {}
    checksums = {}
    seen = set()
    for prefix, layer in layers:
        _check_wrapped_module(prefix, layer)
        for name, variable in named_variables(layer):
            if id(variable) not in seen:
                seen.add(id(variable))
                variables[prefix + name] = VariableArray(variable)
        if meaning := _meaning(layer):
            checksums[f"{prefix}checksum"] = np.array(zlib.crc32(meaning.encode()), np.int64)
    if len(variables.keys() - checksums.keys()) != len(model.weights):
        raise UpdateError("two layers or variables of the model get the same name: rename one")
    # Freezing and enable_lora change variable.trainable, but leave the variable in this list.
    parameters = {id(variable) for _, layer in layers for variable in layer._trainable_variables}
    buffers = (name for name, array in variables.items() if id(array.variable) not in parameters)
    return KerasState(dict(layers), variables, checksums, frozenset(buffers))


def _check_wrapped_module(prefix: str, layer: Any) -> None:
    is_wrapper = isinstance(layer, sys.modules["keras"].layers.TorchModuleWrapper)
    if is_wrapper and list(layer.module.buffers()):
        raise UpdateError(
            f"the PyTorch module {quoted(prefix.removesuffix('/'))} has buffers, which Keras omits "
            "from model.weights: replace it with Keras layers, or use gradsharding.torch"
        )


def _meaning(layer: Any) -> str:
    """Describe what gives the weights their meaning, but is not among them."""
    if hasattr(layer, "get_vocabulary") and not layer._layers:  # TextVectorization has a lookup
        return "\0".join(map(str, layer.get_vocabulary()))
    if getattr(layer, "lora_enabled", False):
        return f"{getattr(layer, 'lora_alpha', layer.lora_rank):g}"
    boundaries = getattr(layer, "bin_boundaries", None)
    if boundaries is None:
        return ""
    # Discretization computes in float32, so its bins may have been saved with either precision.
    return np.array(list(boundaries), "<f4").tobytes().hex()
