"""Match the tensors of a file to those of a model."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from gradsharding._site.model_files.left_out import warn
from gradsharding.errors import UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.header import IN_FILES, listed, quoted
from gradsharding.formats.tensor_roles import quantized

_FLOATS = ("F64", "F32", "F16", "BF16")


class _Shaped(Protocol):
    @property
    def shape(self) -> Any: ...

    @property
    def dtype(self) -> Any: ...


def matching_tensors[Fitting: _Shaped](
    path: str | os.PathLike[str],
    found: Mapping[str, Fitting],
    model: Mapping[str, _Shaped],
    lacking: Sequence[str],
    *,
    strict: bool,
) -> dict[str, Fitting]:
    """Return the file's tensors that the model has. ``lacking`` names those the file is missing.

    Raises:
        UpdateError: Shapes differ, a weight is quantized on one side only, no name matches, or
            ``strict`` is set and any name is unmatched.
    """
    # First, because the errors about unmatched scales would recommend ``strict=False``.
    _check_quantization(path, found, model)
    unknown = sorted(set(found) - set(model))
    if unknown and (len(unknown) == len(found) or (strict and lacking)):
        raise UpdateError(
            f"{path} has unexpected tensors: {listed(unknown)}; and is missing tensors: "
            f"{listed(lacking)}; check that it belongs to this model and uses the same names"
        )
    if strict and unknown:
        raise UpdateError(
            f"{path} has unexpected tensors: {listed(unknown)}; "
            "load with strict=False to ignore them"
        )
    if strict and lacking:
        raise UpdateError(
            f"{path} is missing tensors: {listed(lacking)}; "
            "load with strict=False to keep the model's values"
        )
    fits = {name: tensor for name, tensor in found.items() if name in model}
    for name, tensor in fits.items():
        if tuple(tensor.shape) != tuple(model[name].shape):
            raise UpdateError(
                f"tensor {quoted(name)} has shape {list(tensor.shape)} in {path} but "
                f"{list(model[name].shape)} in the model: check that the file belongs to this model"
            )
    return fits


def _check_quantization(
    path: str | os.PathLike[str], file: Mapping[str, _Shaped], model: Mapping[str, _Shaped]
) -> None:
    """Reject a cast between weights and quantized codes, which would ignore the codes' scales."""
    if names := _quantized_only_in(model, file):
        raise UpdateError(
            f"{path} has floating-point values for {listed(names)}, which the model has quantized: "
            "create the model without quantization, or exchange only an adapter"
        )
    if names := _quantized_only_in(file, model):
        raise UpdateError(
            f"{path} has quantized values for {listed(names)}, which are floating-point in the "
            "model: quantize the model in the same way, or load a file that is not quantized"
        )


def _quantized_only_in(tensors: Mapping[str, _Shaped], others: Mapping[str, _Shaped]) -> list[str]:
    layout = [(name, _dtype(tensor), tensor.shape) for name, tensor in tensors.items()]
    return [
        name
        for name in sorted(quantized(layout) & others.keys())
        if _dtype(tensors[name]) not in _FLOATS and _dtype(others[name]) in _FLOATS
    ]


def _dtype(tensor: _Shaped) -> str:
    """Return the safetensors dtype of a tensor in a file, or in any framework."""
    name = str(tensor.dtype).removeprefix("torch.")
    if name.startswith("float8"):  # next to a scale, these are codes like any other byte
        return "U8"
    return IN_FILES.get(name, name)


def warn_if_partial(
    path: str | os.PathLike[str], loaded: int, lacking: Sequence[str], unknown: Sequence[str]
) -> None:
    """Warn about the model's tensors that the file is ``lacking``, and its ``unknown`` ones."""
    if not lacking and not unknown:
        return
    parts = [f"{path} provides {loaded} of the model's {loaded + len(lacking)} tensors"]
    if lacking:
        parts.append(f"not loaded: {listed(sorted(lacking))}")
    if unknown:
        parts.append(f"not in the model: {listed(sorted(unknown))}")
    warn(WarningCode.PARTIAL_LOAD, f"{'; '.join(parts)}. Check that it belongs to this model.")
