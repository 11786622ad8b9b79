"""Save JAX pytrees as updates, and load aggregated models into them. No pickle is used.

    from gradsharding.jax import load_aggregate, save_update

    parameters = load_aggregate(parameters, "model.safetensors")
    ...  # train
    save_update(parameters, "client-17.safetensors", num_examples=812)

Arrays are named by their path, as in ``gradsharding.numpy``: ``{"dense": {"kernel": array}}`` has
``dense.kernel``. Leaves that are neither arrays nor numbers are ignored, with a
``TensorsLeftOut`` warning if they hold values.
"""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, cast

from gradsharding._site.model_files.writing import CHUNK_BYTES
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.npy import TENSOR_NAME
from gradsharding.numpy import chosen_arrays, replacements
from gradsharding.numpy import save_update as save_arrays


def save_update(
    tree: Any,
    path: str | os.PathLike[str],
    *,
    num_examples: int | None,
    metrics: Mapping[str, Any] | None = None,
    include: Sequence[str] = ("*",),
    exclude: Sequence[str] = (),
    as_delta: str | os.PathLike[str] | None = None,
    encoding: Literal["bf16", "int8", "int4", "int1"] | None = None,
    content: Literal["Weights", "Deltas"] | None = None,
    chunk_bytes: int = CHUNK_BYTES,
) -> Path:
    """Write the arrays of a pytree as a ``.safetensors`` update. The file appears atomically.

    Args:
        tree: The pytree.
        path: The file to write.
        num_examples: The update's weight, or None to omit it.
        metrics: Up to 16 numbers to report, such as ``{"loss": 0.31}``. Invalid ones are dropped
            with a ``MetricsLeftOut`` warning.
        include: Glob patterns of the names to write, such as ``*.bias``.
        exclude: Glob patterns of the names to omit.
        as_delta: A model file, index or folder. If given, write the difference from it in each
            array's dtype, with ``content="Deltas"``. Integer, boolean and quantized arrays are
            written as plain values.
        encoding: Store the large floating-point arrays of a delta as bfloat16, or quantize them in
            blocks of 256 values. Requires ``as_delta`` or ``content="Deltas"``. Differences are
            then taken in float64, and must be finite.
        content: ``Weights`` or ``Deltas``, stored in the metadata key ``gradsharding.content``, so
            that a round that expects the other kind rejects the file.
        chunk_bytes: How much to copy from a device at a time.

    Returns:
        The path of the file.

    Raises:
        UpdateError: An array cannot be aggregated, none is selected, an encoded delta is not
            finite, or ``as_delta``, ``encoding`` or ``content`` mismatches.
    """
    arrays = chosen_arrays(_leaves(tree), include, exclude)
    for name, array in arrays.items():
        _check(name, array)
    return save_arrays(
        arrays,
        path,
        num_examples=num_examples,
        metrics=metrics,
        as_delta=as_delta,
        encoding=encoding,
        content=content,
        chunk_bytes=chunk_bytes,
    )


def load_aggregate[Tree](
    tree: Tree, path: str | os.PathLike[str], *, strict: bool = True, as_delta: bool = False
) -> Tree:
    """Load a round's output into a copy of a pytree.

    Args:
        tree: The pytree that provides the structure, dtypes and devices. It is not modified.
        path: A model file, an index, or a folder with one of these.
        strict: Require the same names in both. Otherwise unmatched arrays keep their values,
            with a ``PartialLoad`` warning.
        as_delta: Add the file's arrays instead of replacing the tree's. A file that was saved as
            deltas still replaces integer, boolean and quantized arrays.

    Returns:
        The new pytree.

    Raises:
        UpdateError: The file is invalid, its names or shapes do not match the tree, or its
            metadata key ``gradsharding.content`` contradicts ``as_delta``.
    """
    import jax

    replacement = replacements(_leaves(tree), path, strict=strict, as_delta=as_delta)

    def placed(key_path: tuple[Any, ...], leaf: Any) -> Any:
        new = replacement(_name(key_path), leaf)
        if new is leaf or not isinstance(leaf, jax.Array):
            return new
        # Keep an uncommitted array uncommitted, so that JAX can still move it.
        return jax.device_put(new, leaf.sharding if leaf.committed else None)

    return cast("Tree", jax.tree_util.tree_map_with_path(placed, tree))


def _leaves(tree: Any) -> list[tuple[str, Any]]:
    import jax

    return [(_name(key_path), leaf) for key_path, leaf in jax.tree_util.tree_leaves_with_path(tree)]


def _name(key_path: tuple[Any, ...]) -> str:
    import jax

    return jax.tree_util.keystr(key_path, simple=True, separator=".") or TENSOR_NAME


def _check(name: str, array: Any) -> None:
    """Raise UpdateError for JAX arrays that a file cannot hold."""
    import jax

    if array.dtype == jax.dtypes.float0:
        raise UpdateError(
            f"tensor {quoted(name)} is a gradient of integers (float0) and holds no data: "
            "add it to exclude"
        )
    if jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key):
        raise UpdateError(
            f"tensor {quoted(name)} holds PRNG keys, which cannot be averaged: add it to exclude"
        )
    if not getattr(array, "is_fully_addressable", True):
        raise UpdateError(
            f"tensor {quoted(name)} is sharded across processes: gather it first "
            "with jax.experimental.multihost_utils.process_allgather"
        )
