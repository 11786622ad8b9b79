"""Ask a module which of its tensors are buffers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding.errors import UpdateError
from gradsharding.formats.metadata.buffers import buffers_mark
from gradsharding.formats.tensor_roles import statistics, unusual
from gradsharding.torch._tensors import Converted, dtype_of, identity
from gradsharding.torch.state import ALL, State
from gradsharding_reducer.task import has_state

if TYPE_CHECKING:
    from collections.abc import Mapping

    import torch


def module_mark(state: State, tensors: Mapping[str, torch.Tensor | Converted]) -> dict[str, str]:
    """Return the metadata for a file with these tensors of ``state``, under any names.

    A frozen parameter is no buffer, because it may be trained later.
    """
    if state.module is None:
        return {}
    try:
        buffers = dict(state.module.named_buffers(remove_duplicate=False))
    except TypeError:  # a wrapper's override may lack that argument
        buffers = dict(state.module.named_buffers())
    # A state dict may hold copies, as FSDP's does, and a hook may rename its entries.
    named = [state.tensors[name] for name in ALL.strip(buffers).values() if name in state.tensors]
    try:
        floats = {name for name, tensor in tensors.items() if has_state(dtype_of(tensor, name))}
        memory = set(map(identity, (*buffers.values(), *named)))
        if memory:  # a buffer may be another name for a parameter
            memory.difference_update(map(identity, state.module.parameters()))
        found = {name for name in floats if memory and identity(tensors[name]) in memory}
        frozen = {identity(each) for each in state.module.parameters() if not each.requires_grad}
        # An EMA codebook keeps statistics in frozen parameters. Without a mark, a round asks.
        is_unsure = any(identity(tensors[name]) in frozen for name in unusual(floats))
    except UpdateError:  # without addresses, nothing can be said
        return {}
    return {} if is_unsure and found <= statistics(floats) else buffers_mark(found, floats)
