"""The two functions of ``gradsharding.torch``."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from gradsharding._site.model_files.deltas import check_encoding, content_mark, encoded_update
from gradsharding._site.model_files.patterns import check_patterns
from gradsharding._site.model_files.writing import (
    CHUNK_BYTES,
    as_patterns,
    is_chosen,
    is_entry_chosen,
    write_update,
)
from gradsharding._site.pytorch.frozen import check_adapter, check_unchanged
from gradsharding._site.pytorch.libraries import adapter_meaning, library_model
from gradsharding._site.pytorch.loading import copy_into, plan_load, read_directly, write_back
from gradsharding._site.pytorch.naming import remember
from gradsharding._site.pytorch.saving import plan_save
from gradsharding._site.pytorch.sharded import largest_mesh, write_together
from gradsharding._site.pytorch.state import state_to_save, warn_about_shared_gradients
from gradsharding._site.pytorch.tensors import reader_of
from gradsharding.errors import UpdateError
from gradsharding.formats.metadata import frozen
from gradsharding.formats.metadata.metrics import metrics_mark
from gradsharding.formats.model_config import config_mark

if TYPE_CHECKING:
    import os
    from collections.abc import Sequence

    import torch


def save_update(
    model: torch.nn.Module | Mapping[str, Any],
    path: str | os.PathLike[str],
    *,
    num_examples: int | None,
    metrics: Mapping[str, Any] | None = None,
    include: Sequence[str] = ("*",),
    exclude: Sequence[str] = (),
    as_delta: str | os.PathLike[str] | None = None,
    like: str | os.PathLike[str] | None = None,
    encoding: Literal["bf16", "int8", "int4", "int1"] | None = None,
    content: Literal["Weights", "Deltas"] | None = None,
    chunk_bytes: int = CHUNK_BYTES,
) -> Path:
    """Write a model's tensors as a ``.safetensors`` update. The file appears atomically.

    Tensors are named as in ``as_delta``, in ``like``, or in the file that ``load_aggregate`` last
    loaded into the module. After a PEFT adapter file, only the adapter is written. Otherwise they
    have the model's names, without those of wrappers such as DistributedDataParallel,
    ``torch.compile`` and Opacus, and a tied tensor has its first name. To use another name,
    exclude the first. A ``TensorsLeftOut`` warning names any values that are not written.

    An adapter's update also has a sketch of the frozen weights that the patterns select, so that a
    round can warn if sites' base models differ.

    With DistributedDataParallel, call this on one rank or on all. The ranks do not communicate:
    each writes a complete file, and the last to finish replaces the others'. If the model has
    DTensors (FSDP2), call this on every rank. Of the ranks that pass the same path, the lowest
    writes the file, and all return once it is complete.

    Args:
        model: A module, a state dict, or a checkpoint with one of these under a key such as
            ``model_state_dict``, ``state_dict`` or ``model``.
        path: The file to write.
        num_examples: The update's weight, or None to omit it.
        metrics: Up to 16 numbers to report, such as ``{"loss": 0.31}``. Invalid ones are dropped
            with a ``MetricsLeftOut`` warning.
        include: Glob patterns of the names to write, such as ``*.bias``. They apply to a tensor's
            names in both the model and the file.
        exclude: Glob patterns of the names to omit.
        as_delta: A model file, index or folder. If given, write the difference from it in each
            tensor's dtype, with ``content="Deltas"``. Integer, boolean and quantized tensors are
            written as plain values.
        like: A model file, index or folder whose tensor names to use.
        encoding: Store the large floating-point tensors of a delta as bfloat16, or quantize them in
            blocks of 256 values. Requires ``as_delta`` or ``content="Deltas"``. Differences are
            then taken in float64, and must be finite.
        content: ``Weights`` or ``Deltas``, stored in the metadata key ``gradsharding.content``, so
            that a round that expects the other kind rejects the file. Only a mapping needs it: a
            module's file always has the key.
        chunk_bytes: How much to copy from a device at a time.

    Returns:
        The path of the file.

    Raises:
        UpdateError: A tensor cannot be aggregated, none is selected, it is unclear which entries
            of a mapping are the weights, an encoded delta is not finite, or ``as_delta``, ``like``,
            ``encoding`` or ``content`` mismatches. Or a pattern matches none of a module's tensors,
            or training has changed tensors outside an adapter since it was loaded.
    """
    is_delta = as_delta is not None
    if is_delta and like is not None:
        raise UpdateError("as_delta already determines the tensor names: remove like")
    include = as_patterns(include)
    exclude = as_patterns(exclude)
    tested: list[str] = []  # the names that the patterns can match

    def is_entry_selected(name: str) -> bool:
        tested.extend((name, f"{name}."))
        return is_entry_chosen(name, include, exclude)

    def is_selected(names: Sequence[str]) -> bool:
        tested.extend(names)
        return is_chosen(names, include, exclude)

    state = state_to_save(model, is_entry_selected)
    mark = content_mark(content, as_delta=is_delta, is_module=state.module is not None)
    check_encoding(encoding, mark)
    plan = plan_save(
        state,
        is_selected,
        as_delta if is_delta else like,
        chunk_bytes,
        as_delta=is_delta,
        subtracts=encoding is None,
    )
    # Patterns also choose which of an adapter's frozen weights are checked.
    tested += [spelling for name in plan.naming.omitted for spelling in frozen.spellings(name)]
    is_model = state.module is not None and not isinstance(model, Mapping)
    check_patterns(tested, include, exclude, is_model=is_model)
    if isinstance(model, Mapping) and like is None and not is_delta:
        omitted = state.tensors.keys() - {tensor.name for tensor in plan.tensors}
        chosen = [name for name in omitted if is_chosen([name], include, exclude)]
        warn_about_shared_gradients(model, chosen)
    metadata = mark | config_mark(adapter_meaning(library_model(state))) | metrics_mark(metrics)
    check_unchanged(state, plan.naming, include, exclude)
    metadata |= check_adapter(state, plan.naming, include, exclude)
    metadata |= plan.metadata
    stored, described = encoded_update(plan.tensors, plan.base, encoding)
    write = partial(write_update, path, stored, num_examples, metadata | described)
    mesh = largest_mesh(state.tensors.values())
    return write() if mesh is None else write_together(mesh, path, plan.gathers, write)


def load_aggregate(
    model: torch.nn.Module,
    path: str | os.PathLike[str],
    *,
    strict: bool = True,
    as_delta: bool = False,
) -> list[str]:
    """Copy a round's output into a model in place, keeping its devices, dtypes and wrappers.

    The file may also be one that ``save_pretrained`` of transformers or PEFT wrote, or use the
    other style of ``weight_norm``. Later calls of ``save_update`` then use the file's names.

    The file is read a piece at a time, so it may be larger than the machine's memory. If the model
    has DTensors (FSDP2), call this on every rank. Each reads only its own part.

    Args:
        model: The module to update. The file may have a tied tensor under any of its names.
        path: A ``.safetensors`` file, an index, or a folder with one of these.
        strict: Require the same tensors, tied weights, order of labels and adapter config in both.
            Otherwise a difference is a warning, and unmatched tensors keep their values.
        as_delta: Add the file's tensors instead of replacing the model's. A file that was saved as
            deltas still replaces integer, boolean and quantized tensors.

    Returns:
        The model's names of the tensors that were written, sorted.

    Raises:
        UpdateError: The file is invalid or does not match the model, its metadata key
            ``gradsharding.content`` contradicts ``as_delta``, or the model uses FSDP1 or the meta
            device. The model is then unchanged. Only a file that changes during the call leaves
            the model partly loaded.
    """
    plan = plan_load(model, Path(path), strict=strict, as_delta=as_delta)
    for target, source, is_added in plan.copies.values():
        if is_added or not read_directly(target, source):
            copy_into(target, reader_of(source), is_added=is_added)
    written = {name: copy.target for name, copy in plan.copies.items()}
    ignored = write_back(model, written, Path(path))
    remember(model, plan.naming, plan.shapes)
    return [name for name in plan.names if name not in ignored]
