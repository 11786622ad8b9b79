"""Convert between model files and the ``params`` that an NVFlare script receives and sends."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from nvflare.app_common.np.constants import NPConstants

from gradsharding.client import load
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.header import listed

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from gradsharding._site.in_process.offer import Offer

NUMPY = "numpy"
PYTORCH = "pytorch"
_SAMPLE_SIZE = 1024


def read_params(offer: Offer, tensors: str | None) -> dict[str, Any]:
    """Return a copy of the global model, which the script may change in place."""
    arrays = {name: np.array(array) for name, array in _global_model(offer).items()}
    if tensors is None:
        # In NVFlare the job names the framework, and there is no job here.
        uses_torch = "torch" in sys.modules and NPConstants.NUMPY_KEY not in arrays
        tensors = PYTORCH if uses_torch else NUMPY
    if tensors == NUMPY:
        return arrays
    return {name: _to_torch(array) for name, array in arrays.items()}


def trained_weights(params: object, offer: Offer, *, is_diff: bool) -> dict[str, NDArray[Any]]:
    """Return the weights that a script's result stands for. Raises UpdateError."""
    if not isinstance(params, Mapping):
        raise UpdateError(
            f"FLModel.params is of type {type(params).__name__}: send a dict of named tensors"
        )
    model = _global_model(offer)
    selection = offer.selection
    # A round needs the same tensors from all sites, so one that a difference omits is unchanged.
    weights = dict(model) if is_diff else {}
    for name, value in params.items():
        if not selection.takes(name):
            continue
        array = _to_numpy(name, value)
        start = model.get(name)
        if is_diff:
            array = _add_difference(name, start, array)
        if start is not None and "float" in start.dtype.name:
            # NumPy widens float32 readily, but a compressed update must have the model's dtypes.
            array = array.astype(start.dtype, copy=False)
        weights[name] = array
    return weights


def sample_of(array: NDArray[Any]) -> NDArray[np.float64]:
    """Copy evenly spaced values."""
    return np.array(array.reshape(-1)[:: array.size // _SAMPLE_SIZE + 1], np.float64)


def check_unmoved(omitted: Mapping[str, NDArray[np.float64]], offer: Offer) -> None:
    """Raise UpdateError if the series has changed tensors, given as samples, that a DIFF omitted.

    NVFlare averages a tensor over its senders, but a round counts the others as a change of zero.
    """
    model = _global_model(offer) if omitted else {}
    shared = sorted(omitted.keys() & model.keys())
    if moved := [name for name in shared if not np.allclose(sample_of(model[name]), omitted[name])]:
        raise UpdateError(
            f"the series changes {listed(moved)}, which this site's DIFF omits and so dilutes. "
            "Start a series that has them in --exclude, and keep their values in the script. To "
            "count this site as a change of zero instead, send zeros for them"
        )


def _global_model(offer: Offer) -> dict[str, NDArray[Any]]:
    return {} if offer.model is None else load(offer.model)


def _add_difference(name: str, start: NDArray[Any] | None, change: NDArray[Any]) -> NDArray[Any]:
    if start is None or start.shape != change.shape:
        raise UpdateError(
            f"the global model has no tensor {quoted(name)} of shape {change.shape} to add the DIFF "
            "to: start the series from this script's model"
        )
    return np.asarray(start + change)


def _to_torch(array: NDArray[Any]) -> Any:
    import torch

    if array.dtype.name == "bfloat16":  # from_numpy does not know this dtype
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)


def _to_numpy(name: str, value: Any) -> NDArray[Any]:
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor):
        value = value.detach().cpu()
        if value.dtype == torch.bfloat16:
            value = value.float()
        value = value.numpy()
    problem = f"FLModel.params[{name!r}] is not one tensor of numbers: give each its own name"
    try:
        array = np.asarray(value)
    except ValueError:  # a list of arrays with different shapes
        raise UpdateError(problem) from None
    if array.dtype.kind in "OSU":
        raise UpdateError(problem)
    return array
