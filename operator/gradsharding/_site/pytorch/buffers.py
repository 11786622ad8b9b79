"""Ask a module which of its tensors are buffers."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from gradsharding._site.pytorch.state import ALL, State
from gradsharding._site.pytorch.tensors import Converted, dtype_of, identity
from gradsharding.errors import UpdateError
from gradsharding.formats.metadata.buffers import buffers_mark
from gradsharding.formats.tensor_roles import unusual
from gradsharding_reducer.task import has_state

if TYPE_CHECKING:
    from collections.abc import Mapping

    import torch

_CODEBOOK_STATISTIC = re.compile(r"(.*[._])?(cluster_size|embed_avg|ema_\w+)")
"""An EMA codebook, as in VQGAN and BEiT v2, keeps these statistics in frozen parameters."""


def module_mark(state: State, tensors: Mapping[str, torch.Tensor | Converted]) -> dict[str, str]:
    """Return the metadata for a file with these tensors of ``state``, under any names.

    Other than in a codebook, a frozen parameter is no buffer, because it may be trained later.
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
        doubtful = {name for name in unusual(floats) if identity(tensors[name]) in frozen}
    except UpdateError:  # without addresses, nothing can be said
        return {}
    found.update(filter(_CODEBOOK_STATISTIC.fullmatch, doubtful))
    return buffers_mark(found, floats)
