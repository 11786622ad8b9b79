"""The dtype that ``config.json`` states, to which transformers converts the weights on load."""

import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence

from gradsharding.formats.differences import TensorKind

CONFIG_FILE = "config.json"

_NAMES = {"BF16": b"bfloat16", "F16": b"float16", "F32": b"float32", "F64": b"float64"}
_DTYPES = {name: dtype for dtype, name in _NAMES.items()}
_FIELD = re.compile(rb'("(?:torch_)?dtype"\s*:\s*")(bfloat16|float16|float32|float64)(?=")')
_TOKEN = re.compile(_FIELD.pattern + rb'"|"((?:[^"\\]|\\.)*)"(\s*:\s*\{)?|[{}]')
"""A stated dtype, a string that may be the key of a section, or a brace."""

_MODULE_WORDS = {"text": ("text", "language"), "vision": ("vision", "visual")}
"""How the names of a component's modules start, if not only like its section of the config."""


def main_dtype(tensors: Iterable[TensorKind]) -> str | None:
    """Return the floating-point dtype with the most values. Norms are often wider than the rest."""
    counts: Counter[str] = Counter()
    for _, dtype, shape in tensors:
        if dtype in _NAMES:
            counts[dtype] += math.prod(shape)
    return max(sorted(counts), key=counts.__getitem__, default=None)


def stated_dtypes(config: bytes) -> set[str]:
    """Return the dtypes of the model and of its components."""
    return {_DTYPES[name] for _, name in _FIELD.findall(config)}


def with_dtypes(config: bytes, tensors: Sequence[TensorKind]) -> bytes:
    """State the dtypes that the model and its components have, and keep all other bytes."""
    sections: list[bytes] = []

    def replaced(token: re.Match[bytes]) -> bytes:
        field, stated, key, opening = token.groups()
        if stated:
            section = sections[-1].decode(errors="replace") if sections else ""
            return field + _NAMES[_dtype_of(section, _DTYPES[stated], tensors)] + b'"'
        if opening or token[0] == b"{":
            sections.append(key or b"")
        elif token[0] == b"}":
            del sections[-1:]
        return token[0]

    return _TOKEN.sub(replaced, config)


def _dtype_of(section: str, stated: str, tensors: Sequence[TensorKind]) -> str:
    """Return the dtype of a component such as ``vision_config``, or without a section the model's."""
    if word := section.removesuffix("_config"):
        starts = [f".{start}" for start in _MODULE_WORDS.get(word, (word,))]
        own = (tensor for tensor in tensors if any(start in f".{tensor[0]}" for start in starts))
        if dtype := main_dtype(own):
            return dtype
        # The component's tensors are unknown, so any matrix of the stated dtype may be one.
        if any(dtype == stated and len(shape) > 1 for _, dtype, shape in tensors):
            return stated
    return main_dtype(tensors) or stated
