"""The model digest: what a roster pins of the files that sites give to their trainers."""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

from gradsharding_reducer.document import canonical_json


def model_digest(
    config: Mapping[str, str], tensors: Iterable[tuple[str, str, Sequence[int]]]
) -> str:
    """Return the digest in hexadecimal. It is the same for every model of a series.

    Args:
        config: The SHA-256 of each config and tokenizer file, in hexadecimal, by relative path.
        tensors: The name, dtype and shape of each tensor of the model, in any order.
    """
    layout = sorted([name, dtype, list(map(int, shape))] for name, dtype, shape in tensors)
    document = ["gradsharding/model/1", dict(config), layout]
    return hashlib.sha256(canonical_json(document)).hexdigest()
