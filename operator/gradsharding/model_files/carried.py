"""Name the tensors of a checkpoint that transformers skips on load, so no trainer can save them.

A round with a base needs every tensor, so a site sends the base's own values for these. Any other
missing tensor remains an error, because it may have been trained.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from gradsharding.model_files.reading import StoredTensor

_SKIPPED = re.compile(
    r"""(^|\.)(
        mtp\..+                       # multi-token prediction
        | rotary_emb\.inv_freq        # constants that earlier releases stored
        | position_ids
        | masked_bias
    )$""",
    re.VERBOSE,
)
_CAUSAL_MASKS = ("attn.bias", "attention.bias")


def carried_tensors(
    base: Mapping[str, StoredTensor], saved: Collection[str]
) -> dict[str, StoredTensor]:
    """Return the tensors of the base to add to an update that has the ``saved`` names."""
    return {
        name: tensor for name, tensor in base.items() if name not in saved and _is_skipped(tensor)
    }


def _is_skipped(tensor: StoredTensor) -> bool:
    if tensor.name.endswith(_CAUSAL_MASKS):
        return tensor.shape[:2] == (1, 1)  # unlike the trainable bias of a layer with that name
    return _SKIPPED.search(tensor.name) is not None
