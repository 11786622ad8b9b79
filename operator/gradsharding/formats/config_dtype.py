"""The dtype that ``config.json`` states, to which transformers converts the weights on load."""

import math
import re
from collections import Counter
from collections.abc import Iterable

from gradsharding.formats.differences import TensorKind

CONFIG_FILE = "config.json"

_NAMES = {"BF16": b"bfloat16", "F16": b"float16", "F32": b"float32", "F64": b"float64"}
_DTYPES = {name: dtype for dtype, name in _NAMES.items()}
_FIELD = re.compile(rb'("(?:torch_)?dtype"\s*:\s*")(bfloat16|float16|float32|float64)(?=")')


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


def with_dtype(config: bytes, dtype: str) -> bytes:
    """Replace each stated dtype, and keep all other bytes."""
    return _FIELD.sub(rb"\1" + _NAMES[dtype], config)
