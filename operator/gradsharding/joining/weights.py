"""Convert between model files and the weights that a function takes and returns."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradsharding.errors import UpdateError
from gradsharding.formats import shown
from gradsharding.formats.serialize import safetensors_layout, to_buffers
from gradsharding.model_files.filesystem import explain_full_disk, replacing
from gradsharding.model_files.mapped import load, numpy_dtype

Weights = dict[str, NDArray[Any]]


def read_weights(path: Path) -> Weights:
    """Read a model into writable arrays that do not depend on its file."""
    return {name: np.array(mapped) for name, mapped in load(path).items()}


def write_weights(path: Path, weights: Weights, num_examples: int) -> None:
    """Write an update."""
    buffers = to_buffers(weights, num_examples)
    size = sum(map(len, buffers))
    # Not synced: after a crash, an update is reused only if it has the recorded hash.
    with (
        explain_full_disk(path, "for the update", needed=size),
        replacing(path, sync=False) as file,
    ):
        file.writelines(buffers)


def as_arrays(weights: object, what: str) -> Weights:
    """Convert a mapping of arrays or a PyTorch state dict. The result may share its memory.

    Raises:
        UpdateError: It is something else. The message calls it ``what``.
    """
    if not isinstance(weights, Mapping):
        advice = ": use its state_dict()" if hasattr(weights, "state_dict") else ""
        raise UpdateError(
            f"{what} must be a mapping of names to arrays, not {type(weights).__name__}{advice}"
        )
    if not weights:
        raise UpdateError(f"{what} must have at least one array")
    arrays = {}
    for name, value in weights.items():
        if not isinstance(name, str):
            raise UpdateError(f"the names in {what} must be strings, not {name!r:.50}")
        try:
            arrays[name] = safetensors_layout(_as_array(value), name)
        except (TypeError, ValueError, RuntimeError) as error:
            raise UpdateError(f"cannot store {shown(name)} of {what}: {error}") from None
    return arrays


def _as_array(value: Any) -> Any:
    if value is None or isinstance(value, Mapping | str):
        raise TypeError(f"expected an array, not {type(value).__name__}")
    # PyTorch's tensors are recognized without importing it, which takes seconds.
    if not hasattr(value, "detach"):
        return value
    tensor = value.detach().cpu()
    if str(tensor.dtype) == "torch.bfloat16":  # which PyTorch does not hand to NumPy
        return tensor.float().numpy().astype(numpy_dtype("BF16"))
    return tensor.numpy()
