"""The base model, the state vectors and the patch in a plan.

A state vector holds one F32 per floating-point element of the model. Its parts are split at the
same elements as the model's, so that one function writes the same part of all outputs.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding_reducer.task import (
    DTYPES,
    QUANTIZATIONS,
    STATE_DTYPE,
    STATE_WIDTH,
    ContractError,
    Extent,
    Run,
    has_state,
)

VECTOR_METADATA = "gradsharding.state"
"""Metadata key of a state vector's name."""


class PinnedInput(NamedTuple):
    """A pinned base or state object, and the location of its bytes."""

    object: UpdateObject
    extents: tuple[Extent, ...]

    def to_json(self) -> dict[str, Any]:
        """Serialize it like a participant without a weight."""
        return {**self.object._asdict(), "extents": [list(extent) for extent in self.extents]}

    @staticmethod
    def from_json(document: Mapping[str, Any]) -> PinnedInput:
        """Parse the result of ``to_json``."""
        pinned = UpdateObject(document["key"], document["etag"], document["version_id"])
        return PinnedInput(pinned, tuple(Extent(*extent) for extent in document["extents"]))


@dataclass(frozen=True, slots=True)
class StateVector:
    """A state vector: its previous value (None for all zeros) and its destination."""

    name: str
    before: PinnedInput | None
    key: str
    upload: str = ""
    header_length: int = 0


@dataclass(frozen=True, slots=True)
class PatchOutput:
    """The destination of a patch. ``encoding`` is a key of ``QUANTIZATIONS``."""

    encoding: str
    key: str
    upload: str = ""
    header_length: int = 0


@dataclass(frozen=True, slots=True)
class BaseModelPlan:
    """The base, state vectors and patch of a round. ``content`` is Weights or Deltas."""

    content: str
    pinned: PinnedInput
    vectors: tuple[StateVector, ...]
    patch: PatchOutput | None = None
    metadata: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The base's own. Not stored here: the plan holds what the output inherits of it."""

    @property
    def written(self) -> tuple[StateVector | PatchOutput, ...]:
        """The outputs other than the model, in the order of their numbers and their completion."""
        return (*self.vectors, self.patch) if self.patch else self.vectors

    def with_each(self, name: str, values: Mapping[str, Any]) -> BaseModelPlan:
        """Return a copy in which one field of each output in ``written`` has its key's value."""
        vectors = tuple(replace(vector, **{name: values[vector.key]}) for vector in self.vectors)
        patch = self.patch and replace(self.patch, **{name: values[self.patch.key]})
        return replace(self, vectors=vectors, patch=patch)

    @property
    def read(self) -> tuple[PinnedInput, ...]:
        """The objects that are read in addition to the updates, in task order."""
        return (
            self.pinned,
            *(vector.before for vector in self.vectors if vector.before is not None),
        )

    def to_json(self) -> dict[str, Any]:
        """Serialize everything except the destinations, which are among the plan's outputs."""
        return {
            "content": self.content,
            "base": self.pinned.to_json(),
            "state": [
                {"name": vector.name, "before": vector.before.to_json() if vector.before else None}
                for vector in self.vectors
            ],
            **({"patch": self.patch.encoding} if self.patch else {}),
        }

    @staticmethod
    def from_json(
        document: Mapping[str, Any], outputs: Sequence[Mapping[str, Any]]
    ) -> BaseModelPlan:
        """Parse the result of ``to_json``. ``outputs`` are the plan's, without the model."""
        patch = None
        if "patch" in document:  # it is stored after the state vectors
            *outputs, last = outputs
            if document["patch"] not in QUANTIZATIONS:
                raise ContractError(
                    f"the stored plan uses the unsupported patch encoding {document['patch']!r:.40}"
                )
            patch = PatchOutput(document["patch"], **last)
        return BaseModelPlan(
            document["content"],
            PinnedInput.from_json(document["base"]),
            tuple(
                StateVector(
                    row["name"],
                    PinnedInput.from_json(row["before"]) if row["before"] is not None else None,
                    output["key"],
                    output["upload"],
                    output["header_length"],
                )
                for row, output in zip(document["state"], outputs, strict=True)
            ),
            patch,
        )


def keeps_residual(encoding: str, layout: TensorLayout) -> bool:
    """Return whether a round whose patch has this encoding carries its error to the next round.

    The errors of int1 cancel over the rounds, but rounding to 16 bits would discard small steps.
    """
    if QUANTIZATIONS[encoding].keeps_residual:
        return True
    return any(tensor.dtype in ("F16", "BF16") for tensor in layout.combined)


def state_layout(layout: TensorLayout) -> TensorLayout:
    """Return a state vector's layout: the aggregated floating-point tensors, as F32."""
    return TensorLayout.of(
        (tensor.name, STATE_DTYPE, tensor.shape)
        for tensor in layout.combined
        if has_state(tensor.dtype)
    )


def widening(runs: Sequence[Run]) -> float:
    """Return the largest size ratio of state to model data, or 1 without any state."""
    return max((STATE_WIDTH / DTYPES[run.dtype] for run in runs if has_state(run.dtype)), default=1)


def narrowing(runs: Sequence[Run]) -> int:
    """Return the factor by which model parts must grow for state parts to reach the minimum."""
    widths = [DTYPES[run.dtype] // STATE_WIDTH for run in runs if has_state(run.dtype)]
    return max([1, *widths])
