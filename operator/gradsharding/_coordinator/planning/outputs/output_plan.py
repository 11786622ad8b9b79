"""Describe each object that a round writes, so that other code need not tell them apart.

A round writes its model as one or several files, and may write state vectors and a patch with it.
One read of the updates yields a part of the model and the same part of these companions, so they
all share the plan's part numbers.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.outputs.parts import PlannedPart
from gradsharding_reducer.task import OutputKind


@dataclass(frozen=True)
class OutputPlan:
    """One safetensors object and its multipart upload.

    Attributes:
        index: Its position among the plan's outputs, which names its stored header.
        parts: Its parts, with plan-wide numbers. A model file's have canonical offsets, and the
            others have offsets in their own data section.
        build_layout: Called on first use, since only the header needs a layout.
        name: The name of a state vector.
    """

    kind: OutputKind
    index: int
    key: str
    upload: str
    header_length: int
    parts: tuple[PlannedPart, ...]
    build_layout: Callable[[], TensorLayout]
    name: str = ""

    @cached_property
    def layout(self) -> TensorLayout:
        """The tensors as they are stored in this object."""
        return self.build_layout()

    @property
    def number(self) -> int:
        """Its number in tasks and records. A shard writes only one model file, so each is 0."""
        return 0 if self.kind is OutputKind.MODEL else self.index

    @property
    def parts_before(self) -> int:
        """The difference between plan-wide part numbers and those of the upload."""
        return self.parts[0].number - 1

    @property
    def sizes(self) -> list[int]:
        """The uploaded size of each part. The first includes the header."""
        first, *rest = (part.end - part.start for part in self.parts)
        return [self.header_length + first, *rest]

    def parts_between(self, first: int, last: int) -> tuple[PlannedPart, ...]:
        """Return the parts with the plan-wide numbers ``first`` to ``last``."""
        return self.parts[first - 1 - self.parts_before : last - self.parts_before]
