"""Choose the functions' memory and timeout for a new series whose patch makes the parts long."""

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from gradsharding.api.platforms import declared
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.planning.inputs.layout import Selection, TensorLayout
from gradsharding.planning.inputs.participant import Participant, UpdateObject
from gradsharding.planning.outputs.base_model import (
    BaseModelPlan,
    PatchOutput,
    PinnedInput,
    StateVector,
    keeps_residual,
    state_layout,
)
from gradsharding.planning.outputs.patch import PatchLayout
from gradsharding.planning.planner import PlanRequest, first_plan
from gradsharding.planning.sizing.memory import HEADROOM_MIB
from gradsharding.planning.sizing.tuning import Tuning
from gradsharding_reducer.task import RESIDUAL, Extent

_STEP_MIB = 128

_IN_MEMORY = Tuning(allows_files=False)
"""A new series should not depend on a disk, which a platform may lack or forbid."""


class FunctionSize(NamedTuple):
    """Settings of ``spec.function``. The timeout is None if the default is enough."""

    memory_mib: int
    timeout_seconds: int | None


def choose_function_size(
    series: SeriesSpec, tensors: Iterable[tuple[str, str, tuple[int, ...]]]
) -> FunctionSize:
    """Return limits, no lower than the present ones, that fit a compressed series' rounds.

    Raises ResourceError if the planner rejects the rounds at any size.
    """
    spec = series.round(series.first_round, None)
    request = _full_round(spec, TensorLayout.of(tensors))
    limits = declared(spec.function.platform).capabilities
    sizes = range(spec.function.memory_mib, limits.memory_mib.stop, _STEP_MIB)
    longest = limits.timeout_seconds[-1]

    def failure(memory_mib: int, seconds: int = longest) -> RoundFailed | None:
        function = replace(spec.function, memory_mib=memory_mib, timeout_seconds=seconds)
        try:
            first_plan(replace(spec, function=function), request, _IN_MEMORY)
        except RoundFailed as error:
            return error
        return None

    if (problem := failure(sizes[-1])) is not None:
        raise ResourceError(
            f"rounds of this model cannot run with {series.compression}: {problem.message}. "
            "Change --compression."
        )
    index = bisect_left(sizes[:-1], True, key=lambda size: failure(size - HEADROOM_MIB) is None)
    memory_mib = sizes[index]
    # A function must finish a whole part of every update within one invocation.
    default = spec.function.timeout_seconds
    timeouts = range(default, longest, default)
    timeout = next((limit for limit in timeouts if failure(memory_mib, limit) is None), longest)
    return FunctionSize(memory_mib, None if timeout == default else timeout)


def _full_round(spec: RoundSpec, model: TensorLayout) -> PlanRequest:
    """Describe a round with earlier state, to which every site delivers. Keys are placeholders."""
    output = spec.output
    assert output.patch is not None
    assert output.patch_key is not None
    assert output.state_prefix is not None
    layout = model.taking(Selection.asked(spec))
    layout = layout.with_roles(spec.aggregation.buffers, spec.updates.content)
    patch = PatchOutput(output.patch.lower(), output.patch_key)
    state_bytes = state_layout(layout).size
    vectors = tuple(
        StateVector(name, _pinned(key, state_bytes), key)
        for name, key in spec.state_keys(output.state_prefix).items()
        if name != RESIDUAL or keeps_residual(patch.encoding, layout)
    )
    base = BaseModelPlan(spec.updates.content, _pinned(output.key, layout.size), vectors, patch)
    # Sites encode the same tensors as the patch.
    encoded = PatchLayout(layout, patch.encoding)
    extents = (Extent(0, encoded.stored().size, 0, 0),)
    count = spec.updates.max_count or len(spec.members or ())
    participants = [
        Participant(f"{spec.updates.prefix}{number}", "", None, 1, extents, spans=encoded.spans)
        for number in range(count)
    ]
    return PlanRequest("", layout, participants, base_model=base)


def _pinned(key: str, size: int) -> PinnedInput:
    return PinnedInput(UpdateObject(key, "", None), (Extent(0, size, 0, 0),))
