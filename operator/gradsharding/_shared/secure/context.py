"""The context: a digest of what the coordinator told a site's trainer, as the site saw it.

Pairwise masks depend on it, so they cancel only among sites that were told the same. Otherwise the
coordinator could make all sites but one train nothing, and read that one's update from the sum. A
site must compute every argument itself.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from gradsharding_reducer.document import canonical_json

MaskedRows = Iterable[tuple[str, str, Sequence[int], int]]
"""The name, kind, shape and bytes per word of each masked tensor, in mask order."""


def context_digest(
    model_sha256: str, config: Mapping[str, str], content: str | None, tensors: MaskedRows
) -> str:
    """Return the context for a roster of version 1, which omits the number of rounds.

    Args:
        model_sha256: The hash of the model that the trainer received.
        config: The hash of each config file that the trainer received, by name.
        content: What the pointer asks sites to send.
        tensors: The masked tensors.
    """
    return _digest(["gradsharding/context/1", model_sha256, dict(config), content, _rows(tensors)])


def assignment_digest(told: Mapping[str, Any], tensors: MaskedRows) -> str:
    """Return the context for a roster of version 2.

    Args:
        told: Every value that the trainer received, except those that differ by site.
        tensors: The masked tensors.
    """
    return _digest(["gradsharding/context/2", dict(told), _rows(tensors)])


def _rows(tensors: MaskedRows) -> list[list[Any]]:
    return [[name, kind, list(map(int, shape)), width] for name, kind, shape, width in tensors]


def _digest(document: list[Any]) -> str:
    return hashlib.sha256(canonical_json(document)).hexdigest()
