"""Find a tied tensor of which a series excludes one name, and aggregates another.

The site would put its own copy into each model, and loading that overwrites the average. Equal
values alone prove no tie, because a target network is a copy too. So a mark or config must state it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding._site.model_files.values import is_unchanged
from gradsharding.formats.json_text import json_fields
from gradsharding.formats.model_config import ties_embeddings
from gradsharding.formats.tensor_roles import TIEABLE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from pathlib import Path

    from gradsharding._site.model_files.reading import StoredTensor
    from gradsharding.formats.selection import TensorPatterns


def stated_ties(
    names: Iterable[str],
    patterns: TensorPatterns,
    marks: Mapping[str, str],
    folders: Iterable[Path],
) -> Iterator[tuple[str, str]]:
    """Yield the excluded and the aggregated name of each pair that may be one tensor.

    ``names`` are those of an update. ``marks`` is metadata, in which safetensors' ``save_model``
    maps one name of a tie to another. ``folders`` may hold a ``config.json``.
    """
    for pair in marks.items():
        for local, shared in (pair, pair[::-1]):
            if patterns.takes(shared) and not patterns.takes(local):
                yield local, shared
    if not any(map(_has_tying_config, folders)):
        return
    tieable = list(filter(TIEABLE.fullmatch, names))
    aggregated = list(filter(patterns.takes, tieable))
    layers = set(map(_layer, aggregated))
    for local in tieable:
        # A copy of the whole network repeats its layers, as in target.lm_head.weight.
        if _layer(local) not in layers:
            yield from ((local, shared) for shared in aggregated)


def undoes_average(
    local: str, shared: str, trained: Mapping[str, StoredTensor], given: Mapping[str, StoredTensor]
) -> bool:
    """Check that the trainer has changed the pair as one tensor, and that the site has a copy."""
    if shared not in trained:
        return False
    if local not in trained and local not in given:
        return False
    if local in trained and not is_unchanged(trained[local], trained[shared], is_delta=False):
        return False
    return not is_unchanged(trained[shared], given.get(shared), is_delta=False)


def _has_tying_config(folder: Path) -> bool:
    file = folder / "config.json"
    return file.is_file() and ties_embeddings(json_fields(file.read_bytes())) is True


def _layer(name: str) -> tuple[str, ...]:
    return tuple(name.split(".")[-2:])
