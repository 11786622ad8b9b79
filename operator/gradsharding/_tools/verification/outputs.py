"""Locate a block of the model in each output, and describe a difference that is found there."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np

from gradsharding._coordinator.planning.inputs.layout import Tensor, TensorLayout
from gradsharding._tools.verification import reference
from gradsharding._tools.verification.reading import Read
from gradsharding_reducer.task import DTYPES, Run


class FirstDifference(NamedTuple):
    """The first element that differs from the reference.

    Attributes:
        tensor: The tensor's name.
        position: The element's index in the tensor.
        output: Its value and bits in the output.
        reference: Its value and bits according to the reference.
    """

    tensor: str
    position: tuple[int, ...]
    output: str
    reference: str


class Compared(Protocol):
    """An output to compare."""

    def read(self, block: Run, /) -> bytes:
        """Return the bytes that correspond to a block of the model."""

    def difference(self, block: Run, at: int, actual: bytes, expected: bytes) -> FirstDifference:
        """Describe the element at byte ``at`` of what ``read`` returned."""


def _same(block: Run) -> Run:
    return block


@dataclass(frozen=True, slots=True)
class CheckedOutput:
    """The model, or the state vector ``name``.

    ``span`` maps a block of the model to the corresponding block of this output.
    """

    name: str
    layout: TensorLayout
    read: Read
    span: Callable[[Run], Run] = _same

    def difference(self, block: Run, at: int, actual: bytes, expected: bytes) -> FirstDifference:
        """Implement ``Compared``."""
        start = self.span(block).start
        tensor = self.layout.tensor_at(start + at)
        width = DTYPES[tensor.dtype]
        first = at // width * width  # blocks start at an element boundary
        values = (
            reference.element(tensor.dtype, data[first : first + width])
            for data in (actual, expected)
        )
        name = f"{self.name} of {tensor.name}" if self.name else tensor.name
        return FirstDifference(
            name, position(tensor, (start + first - tensor.start) // width), *values
        )


def position(tensor: Tensor, number: int) -> tuple[int, ...]:
    """Return the index of a tensor's element, counted in row-major order."""
    return tuple(int(i) for i in np.unravel_index(number, tensor.shape))
