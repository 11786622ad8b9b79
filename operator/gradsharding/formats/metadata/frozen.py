"""Sketches of the frozen weights over which an adapter was trained.

A hash would differ between two dtypes of one model. A sketch is a small random projection, which
roughly keeps distances, so rounding can be told from other weights. A malformed mark is
ignored, and never rejects an update.
"""

from __future__ import annotations

import base64
import json
import math
import struct
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

FROZEN = "gradsharding.frozen"
SKETCH_VALUES = 32
REMEDY = (
    "An adapter works only with the weights that it was trained over: load the same base model "
    "everywhere, and list newly initialized layers, such as a pooler, in modules_to_save. "
    "Exclude a tensor that is unused or meant to differ"
)

_MAX_CHARACTERS = 16_384
_PACKED = struct.Struct(f"<{SKETCH_VALUES}e")
_PEFT_PREFIX = "base_model.model."

# Relative distances. BF16 moves a matrix by about 0.002, four bits by 0.1, and a new draw by 1.4.
_ROUNDING = 0.01
_QUANTIZATION = 0.5
_UNDERFLOW = 1e-6
"""An absolute distance, because F16 rounds the smallest weights to zero."""


class Sketch(NamedTuple):
    """The projection of one tensor, whose values fit F16, and whether the site quantizes it."""

    values: tuple[float, ...]
    is_quantized: bool


def frozen_mark(sketches: Mapping[str, Sketch]) -> dict[str, str]:
    """Return the metadata that holds the sketches, which is empty if there are none."""
    entries = {}
    for name, sketch in sketches.items():
        packed = base64.b64encode(_PACKED.pack(*sketch.values))
        entries[name] = [packed.decode(), sketch.is_quantized]
    return {FROZEN: json.dumps(entries, separators=(",", ":"))} if entries else {}


def marked_frozen(metadata: Mapping[str, str]) -> str:
    """Return the unparsed mark, or an empty string if it is missing or too long to keep."""
    mark = metadata.get(FROZEN, "")
    return mark if len(mark) <= _MAX_CHARACTERS else ""


def sketches_in(mark: str) -> dict[str, Sketch]:
    """Parse a mark. A malformed one has no sketches."""
    try:
        return {
            name: Sketch(_PACKED.unpack(base64.b64decode(packed)), bool(is_quantized))
            for name, (packed, is_quantized) in json.loads(mark).items()
        }
    except ValueError, TypeError, AttributeError, RecursionError, struct.error:
        return {}


def differing(first: Mapping[str, Sketch], second: Mapping[str, Sketch]) -> list[str]:
    """List the tensors of both that are further apart than their precision explains."""
    others = {_plain(name): sketch for name, sketch in second.items()}
    return [
        _plain(name)
        for name, sketch in first.items()
        if _plain(name) in others and _are_apart(sketch, others[_plain(name)])
    ]


def is_other_model(first: Mapping[str, Sketch], second: Mapping[str, Sketch]) -> bool:
    """Check whether most of the tensors that both have differ. A new pooler is the same model."""
    shared = set(map(_plain, first)) & set(map(_plain, second))
    return 2 * len(differing(first, second)) > len(shared)


def spellings(name: str) -> tuple[str, ...]:
    """Return the names by which a pattern may mean a tensor: with and without PEFT's additions."""
    return name, _plain(name), _PEFT_PREFIX + _plain(name)


def with_selected_sketches(
    metadata: Mapping[str, str], is_selected: Callable[[str], bool]
) -> dict[str, str]:
    """Drop the sketches of tensors that must not leave the site, and keep all other metadata."""
    selected = {
        name: sketch
        for name, sketch in sketches_in(marked_frozen(metadata)).items()
        if all(map(is_selected, spellings(name)))
    }
    others = {key: value for key, value in metadata.items() if key != FROZEN}
    return others | frozen_mark(selected)


def _plain(name: str) -> str:
    """Return a tensor's name in the base model."""
    return name.split(_PEFT_PREFIX, 1)[-1].replace(".base_layer.", ".")


def _are_apart(first: Sketch, second: Sketch) -> bool:
    tolerance = _QUANTIZATION if first.is_quantized or second.is_quantized else _ROUNDING
    norm = max(math.hypot(*first.values), math.hypot(*second.values))
    return math.dist(first.values, second.values) > tolerance * norm + _UNDERFLOW
