"""Save Keras 3 models as updates, and load aggregated models into them, on any backend.

    from gradsharding.keras import load_aggregate, save_update

    load_aggregate(model, "model.safetensors")
    model.fit(x, y)
    save_update(model, "client-17.safetensors", num_examples=len(x))

A variable is named by its layers, as in ``head/kernel``. A layer has the name of the attribute that
holds it, or else the name that you gave it, or else its class and position, as in ``Dense_0``.
"""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from gradsharding._site.keras_models.assigning import assign
from gradsharding._site.keras_models.state import keras_state
from gradsharding._site.model_files.deltas import content_mark
from gradsharding._site.model_files.matching import matching_tensors, warn_if_partial
from gradsharding._site.model_files.writing import CHUNK_BYTES
from gradsharding.errors import UpdateError
from gradsharding.numpy import chosen_arrays, replacements, write_arrays


def save_update(
    model: Any,
    path: str | os.PathLike[str],
    *,
    num_examples: int | None,
    metrics: Mapping[str, Any] | None = None,
    include: Sequence[str] = ("*",),
    exclude: Sequence[str] = (),
    as_delta: str | os.PathLike[str] | None = None,
    encoding: Literal["bf16", "int8", "int4", "int1"] | None = None,
    chunk_bytes: int = CHUNK_BYTES,
) -> Path:
    """Write ``model.weights`` as a ``.safetensors`` update. The file appears atomically.

    The file's metadata lists the model's statistics, and has a checksum of each vocabulary.

    Args:
        model: A built model or layer.
        path: The file to write.
        num_examples: The update's weight, or None to omit it, as for an initial model.
        metrics: Up to 16 numbers to report, such as ``{"loss": 0.31}``. Invalid ones are dropped
            with a ``MetricsLeftOut`` warning.
        include: Glob patterns of the names to write, such as ``head/*``.
        exclude: Glob patterns of the names to omit.
        as_delta: A model file, index or folder. If given, write the difference from it, and set the
            metadata key ``gradsharding.content`` to ``Deltas``. Integer, boolean and quantized
            variables are written as they are.
        encoding: Store the large floating-point variables of a delta as bfloat16, or quantize them
            in blocks of 256 values. Requires ``as_delta``.
        chunk_bytes: How much to copy from a device at a time.

    Returns:
        The path of the file.

    Raises:
        UpdateError: The model is not a built one of Keras 3, or has state that Keras does not
            track. A pattern matches no variable, none is selected, or ``as_delta`` or ``encoding``
            mismatches.
    """
    state = keras_state(model)
    arrays = chosen_arrays(list(state.arrays.items()), include, exclude, is_model=True)
    content = content_mark(None, as_delta=as_delta is not None, is_module=True)
    return write_arrays(
        arrays,
        path,
        mark=content | state.mark(arrays),
        num_examples=num_examples,
        metrics=metrics,
        as_delta=as_delta,
        encoding=encoding,
        chunk_bytes=chunk_bytes,
    )


def load_aggregate(
    model: Any,
    source: str | os.PathLike[str] | Mapping[str, Any],
    *,
    strict: bool = True,
    as_delta: bool = False,
) -> None:
    """Copy a round's output into a model, in place.

    Unlike ``set_weights``, it also makes a ``Normalization`` layer use the new statistics.

    Args:
        model: A built model or layer.
        source: A model file, an index or a folder, or the ``weights`` of a trainer function.
        strict: Require the same names in both. Otherwise unmatched variables keep their values,
            with a ``PartialLoad`` warning.
        as_delta: Add the file's arrays to the variables. A file that was saved as deltas still
            replaces integer, boolean and quantized ones.

    Raises:
        UpdateError: The source is invalid, or has other names, shapes, vocabularies, bins or
            another ``lora_alpha``, or it would reset an adapted ``Normalization`` layer. The model
            is then unchanged.
    """
    state = keras_state(model)
    arrays = state.arrays
    if not isinstance(source, Mapping):
        assign(state, replacements(arrays.items(), source, strict=strict, as_delta=as_delta))
        return
    if as_delta:
        raise UpdateError("as_delta needs a file: omit it for the weights of a trainer function")
    lacking = sorted(arrays.keys() - source.keys())
    found = matching_tensors("the mapping", source, arrays, lacking, strict=strict)
    warn_if_partial("the mapping", len(found), lacking, sorted(source.keys() - found.keys()))
    assign(state, found.get)
