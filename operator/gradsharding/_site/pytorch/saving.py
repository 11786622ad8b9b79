"""List the tensors of an update. Their values are gathered, converted and read only on demand."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from gradsharding._site.model_files.deltas import plan_delta
from gradsharding._site.model_files.left_out import warn_left_out
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.reading import stored_tensors
from gradsharding._site.model_files.writing import TensorToWrite
from gradsharding._site.pytorch.buffers import module_mark
from gradsharding._site.pytorch.libraries import head_mark
from gradsharding._site.pytorch.naming import Naming, naming_of, remembered, unwrapped
from gradsharding._site.pytorch.sharded import gathered_rows
from gradsharding._site.pytorch.state import ALL, State
from gradsharding._site.pytorch.tensors import Converted, chunks, dtype_of, identity, without_ties
from gradsharding.errors import UpdateError
from gradsharding.formats import safetensors
from gradsharding.formats.metadata.order import saved_order_mark
from gradsharding.formats.tensor_roles import TIEABLE

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterator, Mapping, Sequence

    import torch

    from gradsharding._site.model_files.reading import StoredTensor


class SavePlan(NamedTuple):
    """What saving a model writes.

    Attributes:
        tensors: The update's tensors in order, for ``write_update``.
        gathers: The iterators from which ``tensors`` take their rows. A rank that does not write
            exhausts these instead, and so never reads the values of the base.
        base: The base that is left to subtract.
        naming: The relation between the update's names and the model's.
        metadata: The marks of a module's buffers, labels, ties and order, if it needs them.
    """

    tensors: list[TensorToWrite]
    gathers: list[Iterator[torch.Tensor]]
    base: dict[str, StoredTensor] | None
    naming: Naming
    metadata: dict[str, str]


def plan_save(
    state: State,
    is_selected: Callable[[Sequence[str]], bool],
    like: str | os.PathLike[str] | None,
    chunk_bytes: int,
    *,
    as_delta: bool,
    subtracts: bool,
) -> SavePlan:
    """List the update's tensors in the order of their names.

    Args:
        state: The model's tensors.
        is_selected: Whether to include a tensor, given its names.
        like: The model whose names to use. If None, the one that was loaded last.
        chunk_bytes: How much to copy from a device at a time.
        as_delta: Whether ``like`` is the base of a delta.
        subtracts: Subtract the base here, in each tensor's dtype. Otherwise it is returned, and the
            tensors have its order.

    Raises:
        UpdateError: A tensor cannot be aggregated, or ``like`` is invalid or mismatches.
    """
    located = None if like is None else locate(like, safetensors)
    file = {} if located is None else unwrapped(stored_tensors(located.headers), state)
    shapes = {name: tensor.shape for name, tensor in file.items()} or remembered(state.module)
    naming = naming_of(state, shapes) if shapes else Naming()
    if like is not None and not (as_delta or naming.aliases or naming.conversions):
        raise UpdateError(
            f"{like} has none of the model's tensors: set like to a file of this model. For a "
            "file that transformers or PEFT wrote, pass the module instead of its state dict"
        )
    ordered = naming.to_file(state, is_selected)
    tensors = without_ties(dict(sorted(ordered.items())), ordered, shapes)
    if naming.is_adapter and state.module is not None:
        warn_left_out(
            [
                name
                for name in _trainable(state.module)
                if name in naming.omitted and is_selected([name])
            ],
            "which are trainable but not part of the adapter: list them in modules_to_save",
        )
    layout = {name: (dtype_of(tensor, name), tensor.shape) for name, tensor in tensors.items()}
    base: dict[str, StoredTensor] = {}
    left = None
    if as_delta and like is not None and located is not None:
        delta = plan_delta(like, located, shapes, layout, is_encoded=not subtracts)
        tensors = {name: tensors[name] for name in delta}
        if subtracts:
            base = {name: file[name] for name in delta if delta[name]}
        else:
            left = file
    plan = _plan(state, ordered, tensors, naming, base, chunk_bytes)
    dtypes = {name: layout[name][0] for name in ordered if name in layout}
    order = saved_order_mark(dtypes) if like is None else {}
    return plan._replace(base=left, metadata=plan.metadata | order)


def plan_named_save(
    state: State,
    shapes: Mapping[str, tuple[int, ...]],
    is_selected: Callable[[str], bool],
    chunk_bytes: int,
) -> SavePlan:
    """List the weights under the names of a file that this process need not have.

    Args:
        state: The model's tensors.
        shapes: The shapes of the file's tensors. If there are none, the model's names are used.
        is_selected: Whether the series shares a tensor, given its name in the update. One that the
            file lacks is not written, but its tie is declared if loaders tie that name.
        chunk_bytes: How much to copy from a device at a time.

    Raises:
        UpdateError: A tensor cannot be aggregated.
    """
    naming = naming_of(state, shapes) if shapes else Naming()
    selected = naming.to_file(state, lambda names: names[0] in shapes or is_selected(names[0]))
    ordered = {name: selected[name] for name in selected if name in shapes or not shapes}
    tensors = without_ties(dict(sorted(ordered.items())), ordered, shapes)
    # Only names that loaders tie are declared, since others would make a strict load fail. A child
    # module with other second names, such as a loss that holds the network, declares none at all.
    children = {name: name.partition(".")[0] for name in _ties(selected, ordered)}
    aliasing = {child for name, child in children.items() if not TIEABLE.fullmatch(name)}
    tied = {name: selected[name] for name, child in children.items() if child not in aliasing}
    return _plan(state, ordered | tied, tensors, naming, {}, chunk_bytes)


def _plan(
    state: State,
    selected: Mapping[str, torch.Tensor | Converted],
    tensors: Mapping[str, torch.Tensor | Converted],
    naming: Naming,
    subtracted: Mapping[str, StoredTensor],
    chunk_bytes: int,
) -> SavePlan:
    written = []
    gathers = []
    for name, tensor in tensors.items():
        rows = _rows(tensor)
        data = chunks(rows, subtracted.get(name), chunk_bytes)
        written.append(TensorToWrite(name, dtype_of(tensor, name), tensor.shape, data))
        gathers.append(rows)
    labels = head_mark(state, {naming.aliases.get(name, name): name for name in tensors})
    marks = module_mark(state, tensors) | labels
    for name, kept in _ties(selected, tensors).items():
        # The file may be that of a submodule, whose names lack this prefix.
        prefix = naming.aliases.get(kept, kept).removesuffix(kept)
        if name.startswith(prefix):
            marks[name.removeprefix(prefix)] = kept
    return SavePlan(written, gathers, None, naming, marks)


def _ties(
    selected: Mapping[str, torch.Tensor | Converted], kept: Mapping[str, torch.Tensor | Converted]
) -> dict[str, str]:
    """Map each omitted name to the kept one, so that a whole state dict can be restored."""
    omitted = {name: identity(tensor) for name, tensor in selected.items() if name not in kept}
    names = {identity(tensor): name for name, tensor in kept.items()} if omitted else {}
    return {name: names[memory] for name, memory in omitted.items() if memory in names}


def _rows(tensor: torch.Tensor | Converted) -> Iterator[torch.Tensor]:
    if isinstance(tensor, Converted):
        yield tensor.compute()
    else:
        yield from gathered_rows(tensor)


def _trainable(module: torch.nn.Module) -> list[str]:
    parameters = dict(module.named_parameters())
    return [
        plain for name, plain in ALL.strip(parameters).items() if parameters[name].requires_grad
    ]
