"""Limit the tensors of an update by the round's model, because a round keeps them in memory.

A valid header can list 300,000 empty tensors. Without this limit, a site could make each of its
rounds hold them until the deadline, however small the federation's model is.
"""

from collections.abc import Callable, Sequence

from gradsharding._coordinator.planning.inputs.layout import Tensor
from gradsharding.errors import UpdateError
from gradsharding.formats import TensorEntry

Tensors = Sequence[TensorEntry | Tensor]

SPARE_TENSORS = 10_000
"""The tensors that an update may have with any model."""

_PER_MODEL_TENSOR = 8
"""Quantization and adapters store several tensors for one of the model's."""

_SPLIT_BYTES = 1 << 20
"""An update may split the model into tensors of this size, as some libraries do with experts."""

_STRING_BYTES = 50
_DIMENSION_BYTES = 8

_ORDINARY_BYTES = 400
"""The memory of a name of about 300 characters, together with a shape."""


def text_bytes(text: str) -> int:
    """Estimate the memory of a string.

    ``sys.getsizeof`` differs between Python versions, and a rejection is part of a plan's digest.
    """
    character_bytes = 1 if text.isascii() else 4
    return _STRING_BYTES + character_bytes * len(text)


def counted(tensors: Tensors) -> int:
    """Count tensors by their memory: one with a very long name or shape counts several times."""
    sizes = (text_bytes(tensor.name) + _DIMENSION_BYTES * len(tensor.shape) for tensor in tensors)
    return len(tensors) + sum(size // _ORDINARY_BYTES for size in sizes)


def check_tensor_count(count: int, read_model: Callable[[], Tensors]) -> None:
    """Raise UpdateError if an update's ``counted`` tensors are far more than the model's.

    ``read_model`` returns no tensors if the model is unknown. Any count is then accepted.
    """
    if count <= SPARE_TENSORS:
        return
    model = read_model()
    if not model:
        return
    model_bytes = model[-1].end
    limit = SPARE_TENSORS + _PER_MODEL_TENSOR * counted(model) + model_bytes // _SPLIT_BYTES
    if count > limit:
        raise UpdateError(
            f"its header takes the memory of {count} tensors, but the round's model has "
            f"{len(model)}, which allows for {limit}: save only the model's tensors"
        )
