"""Load a file into a model: check everything first, then copy a few rows at a time.

``plan_load`` matches the names and raises every error about the file. ``copy_into`` changes one
tensor, and takes the values from any function that returns a part of it. ``read_directly`` is
faster, where it applies. ``write_back`` ends a load.
"""

from __future__ import annotations

import ctypes
import re
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._site.model_files.deltas import added_tensors
from gradsharding._site.model_files.left_out import warn
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.matching import matching_tensors, warn_if_partial
from gradsharding._site.model_files.reading import stored_tensors, whole
from gradsharding._site.pytorch.blocks import is_sharded, own_blocks
from gradsharding._site.pytorch.conflicts import check_conflicts
from gradsharding._site.pytorch.frozen import note_adapter
from gradsharding._site.pytorch.libraries import library_model
from gradsharding._site.pytorch.naming import Naming, naming_of, unwrapped
from gradsharding._site.pytorch.sharded import local_parts
from gradsharding._site.pytorch.state import State, state_of
from gradsharding._site.pytorch.tensors import (
    Converted,
    check_assignable,
    identity,
    torch_dtype,
    without_ties,
)
from gradsharding.errors import UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import quoted, safetensors
from gradsharding.formats.header import listed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from pathlib import Path

    import torch

    from gradsharding._site.pytorch.tensors import Reader, Source

_OBSOLETE_BUFFERS = (r"rotary_emb\.inv_freq$", r"(^|\.)position_ids$")
"""Old checkpoints have these, and transformers skips them although no model declares them."""


class Copy(NamedTuple):
    """A tensor of the model, and the file's values that replace it or are added to it."""

    target: torch.Tensor
    source: Source
    is_added: bool


class LoadPlan(NamedTuple):
    """What loading a file does.

    Attributes:
        copies: The changes in the file's order, by the model's names.
        names: The model's names that get values, sorted. This includes all names of a tie.
        naming: The relation between the file's names and the model's.
        shapes: The shapes of the file's tensors.
    """

    copies: Mapping[str, Copy]
    names: list[str]
    naming: Naming
    shapes: Mapping[str, tuple[int, ...]]


def plan_load(
    model: torch.nn.Module,
    path: Path,
    *,
    strict: bool,
    as_delta: bool,
    is_shared: Callable[[str], bool] | None = None,
    config_folder: str | None = None,
) -> LoadPlan:
    """Match a file to a model and issue all warnings, without changing the model.

    ``is_shared`` selects among the file's names. The model must then have all of those tensors,
    and may have any others without a warning. ``config_folder`` defaults to the file's folder.

    Raises:
        UpdateError: As for ``load_aggregate``.
    """
    if "FullyShardedDataParallel" in {type(module).__name__ for module in model.modules()}:
        loaded = "safetensors.torch.load_file(path)"
        raise UpdateError(
            "the state_dict of a FullyShardedDataParallel model is a copy: on every rank, call "
            f"model.load_state_dict with {f'the base plus {loaded}' if as_delta else loaded} instead"
        )
    state = state_of(model)
    targets = state.tensors
    located = locate(path, safetensors)
    stored = stored_tensors(located.headers)
    if is_shared is not None:
        stored = {name: tensor for name, tensor in stored.items() if is_shared(name)}
    file = unwrapped(stored, state)
    shapes = {name: tensor.shape for name, tensor in file.items()}
    naming = naming_of(state, shapes)
    every = naming.to_model(file)
    layout = {name: (tensor.dtype, tensor.shape) for name, tensor in every.items()}
    added = added_tensors(path, located, layout, as_delta=as_delta)

    provided = {identity(tensor) for name, tensor in targets.items() if name in every}
    lacking = sorted(
        name
        for name, tensor in targets.items()
        if identity(tensor) not in provided and name not in naming.omitted
    )
    found = matching_tensors(path, every, targets, lacking, strict=strict)
    if (empty := next((name for name in found if targets[name].is_meta), None)) is not None:
        raise UpdateError(
            f"tensor {quoted(empty)} of the model is on the meta device, which stores no values: "
            "move the model to a real device first"
        )
    for name in found:
        own_blocks(targets[name])  # rejects an irregular shard
        check_assignable(targets[name], name)
    for name, tensor in file.items():
        own = naming.aliases.get(name, name)
        if own in found or own not in every:  # the latter is the input of a conversion
            tensor.check_values()
    if as_delta:  # a delta need not have counters and masks
        lacking = [name for name in lacking if targets[name].is_floating_point()]
    unknown = _not_obsolete(state, [name for name in every if name not in found])
    if is_shared is None:
        warn_if_partial(path, len(found), lacking, unknown)
    elif unknown:
        raise UpdateError(
            f"the series aggregates {listed(sorted(unknown))} of {path}, which the model lacks: "
            "create the same model as the series has"
        )
    check_conflicts(
        path,
        located,
        state,
        naming,
        found,
        strict=strict or is_shared is not None,
        as_delta=as_delta,
        config_folder=config_folder,
    )
    if naming.is_adapter:
        note_adapter(state, naming, located.metadata)

    # Add once to a tied tensor, even if the file has it under several names.
    once = without_ties({name: targets[name] for name in found}, targets, ())
    copies = {
        name: Copy(targets[name], source, name in added)
        for name, source in found.items()
        if name in once or not as_delta
    }
    return LoadPlan(copies, sorted(found), naming, shapes)


def read_directly(target: torch.Tensor, source: Source) -> bool:
    """Read a file's tensor straight into the model's memory, if that holds the same bytes.

    Returns:
        Whether it did. Otherwise the model is unchanged.
    """
    import torch

    if isinstance(source, Converted) or source.encoding != source.dtype:
        return False
    if target.dtype != torch_dtype(source.dtype) or not _is_plain_memory(target):
        return False
    # ``target.numpy()`` would forbid resizing the storage, which offloading libraries do.
    memory = (ctypes.c_char * target.nbytes).from_address(target.data_ptr())
    # Otherwise autograd would not notice that a graph's saved values have changed.
    torch.autograd.graph.increment_version(target)
    source.read_into(memoryview(memory))
    return True


def _is_plain_memory(tensor: torch.Tensor) -> bool:
    """Check that a tensor's values lie in the CPU's memory, as they are and in C order."""
    import torch

    if type(tensor) is not torch.Tensor or tensor.layout != torch.strided or not tensor.is_cpu:
        return False
    is_lazy = tensor.is_neg() or tensor.is_conj()
    # An offloaded parameter keeps its shape, but not its memory.
    end = tensor.storage_offset() * tensor.itemsize + tensor.nbytes
    has_memory = 0 < end <= tensor.untyped_storage().nbytes()
    return bool(has_memory and tensor.is_contiguous() and not is_lazy)


def copy_into(target: torch.Tensor, read: Reader, *, is_added: bool) -> None:
    """Replace or add to what this rank holds of a tensor. Only those parts are read."""
    import torch

    with torch.no_grad():
        for own, values in _own_pieces(target, read):
            if is_added:
                own.add_(values.to(own.device, own.dtype))
            else:
                own.copy_(values)


def write_back(
    model: torch.nn.Module, written: Mapping[str, torch.Tensor], path: str | Path
) -> list[str]:
    """End a load, and load the ``written`` tensors that were only copies. Call it on every rank.

    ``state_dict`` may compute a tensor on each call, such as a part of a fused matrix or the scale
    of a quantized module. Only ``load_state_dict`` knows where its values belong.

    Returns:
        The names that the model did not take, about which it warns.
    """
    import torch

    # Inside an autocast block, layers would go on using their casts of the earlier weights.
    torch.clear_autocast_cache()
    stored = {identity(tensor) for tensor in (*model.parameters(), *model.buffers())}
    suspects = [name for name, tensor in written.items() if identity(tensor) not in stored]
    if not suspects:
        return []
    before = state_of(model)
    copies = {
        name: written[name]
        for name in suspects
        if identity(written[name]) != identity(before.tensors[name])
        and not written[name].equal(before.tensors[name])
    }
    if not copies:
        return []
    entries = model.state_dict()  # all of them, because a hook may need a tensor's neighbors
    for name, tensor in copies.items():
        # Transformer Engine unpickles such bytes. Their mean is garbage, or code from another site.
        if tensor.itemsize > 1 or not name.endswith("_extra_state"):
            entries[before.spellings[name][0]] = tensor
    with suppress(RuntimeError, KeyError):  # the comparison below finds what was not loaded
        model.load_state_dict(entries, strict=False)
    after = state_of(model).tensors
    dtypes = {tensor.dtype for tensor in model.parameters() if tensor.is_floating_point()}
    ignored = [
        name
        for name, tensor in copies.items()
        if not _is_loaded(tensor, before.tensors[name], after[name], dtypes)
    ]
    if ignored:
        warn(
            WarningCode.PARTIAL_LOAD,
            f"{listed(ignored)} of {path} cannot be loaded: the model's state_dict holds only "
            "copies. Add a hook to load_state_dict that restores them. The bytes of an "
            "_extra_state are never loaded: exclude those from the updates.",
        )
    return ignored


def _is_loaded(
    wanted: torch.Tensor, before: torch.Tensor, after: torch.Tensor, dtypes: Iterable[torch.dtype]
) -> bool:
    """Allow for a model whose parameters have narrower ``dtypes`` than its state dict."""
    if after.equal(before):  # a small change may have been rounded away
        return any(after.equal(wanted.to(dtype).to(wanted.dtype)) for dtype in dtypes)
    ours, theirs = (each.full_tensor() if is_sharded(each) else each for each in (after, wanted))
    return bool(ours.allclose(theirs, rtol=1e-2, atol=1e-6, equal_nan=True))


def _own_pieces(target: torch.Tensor, read: Reader) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield views that cover this rank's part of a tensor, each with the file's values for it."""
    blocks = own_blocks(target)
    if blocks is None:
        yield local_parts(target, read(whole(target.shape)))
        return
    for block in blocks:
        for piece in block.split():
            yield piece.values, read(piece.part)


def _not_obsolete(state: State, names: list[str]) -> list[str]:
    """Skip the tensors of a checkpoint that a transformers model declares it does not need."""
    library = library_model(state)
    if library is None:
        return names
    declared = getattr(library.model, "_keys_to_ignore_on_load_unexpected", None) or ()
    patterns = [*declared, *_OBSOLETE_BUFFERS]
    return [name for name in names if not any(re.search(pattern, name) for pattern in patterns)]
