"""Name the tensors of a checkpoint that transformers skips on load, so no trainer can save them.

A round with a base needs every tensor, so a site sends the base's own values for these. Any other
missing tensor remains an error, because it may have been trained.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from gradsharding.formats.tensor_roles import is_untrained

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from gradsharding._site.model_files.reading import StoredTensor

_MULTI_TOKEN_PREDICTION = re.compile(r"(^|\.)mtp\..+$")


def carried_tensors(
    base: Mapping[str, StoredTensor], saved: Collection[str]
) -> dict[str, StoredTensor]:
    """Return the tensors of the base to add to an update that has the ``saved`` names."""
    return {
        name: tensor for name, tensor in base.items() if name not in saved and _is_skipped(tensor)
    }


def _is_skipped(tensor: StoredTensor) -> bool:
    is_unused_head = _MULTI_TOKEN_PREDICTION.search(tensor.name) is not None
    return is_unused_head or is_untrained(tensor.name, tensor.shape)
