"""Choose the functions' memory and timeout for a new series that the defaults do not suit."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import Selection, TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant, UpdateObject
from gradsharding._coordinator.planning.outputs.base_model import (
    BaseModelPlan,
    PatchOutput,
    PinnedInput,
    StateVector,
    keeps_residual,
    state_layout,
)
from gradsharding._coordinator.planning.outputs.patch import PatchLayout
from gradsharding._coordinator.planning.planner import PlanRequest, expected, first_plan
from gradsharding._coordinator.planning.sizing.memory import HEADROOM_MIB
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding.api.platforms import declared
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding_reducer.task import RESIDUAL, Extent, Span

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
    """Return limits, no lower than the present ones, that fit a series' rounds.

    Raises ResourceError if the planner rejects the rounds at any size.
    """
    spec = series.round(series.first_round, None)
    request = _full_round(spec, TensorLayout.of(tensors))
    with suppress(RoundFailed):  # prefer limits that need no native kernels
        return _least_size(spec, request, replace(_IN_MEMORY, is_cautious=True))
    try:
        return _least_size(spec, request, _IN_MEMORY)
    except RoundFailed as problem:
        raise ResourceError(
            f"rounds of this model cannot run with {series.compression}: {problem.message}. "
            "Change --compression."
        ) from None


def size_if_refused(
    series: SeriesSpec, tensors: Sequence[tuple[str, str, tuple[int, ...]]]
) -> FunctionSize | None:
    """Return limits that fit, if the present ones would refuse a round of all sites.

    If none fit, return None too. Updates may be smaller than the model, and the runner warns.
    """
    spec = series.round(series.first_round, None)
    if spec.secure is not None:  # such a round checks its limits before its sites train
        return None
    request = _full_round(spec, TensorLayout.of(tensors))
    if _failure(spec, request, DEFAULT) is not None:
        with suppress(ResourceError):
            return choose_function_size(series, tensors)
    return None


def _failure(spec: RoundSpec, request: PlanRequest, tuning: Tuning) -> RoundFailed | None:
    try:
        expected(first_plan(spec, request, tuning), spec, tuning)
    except RoundFailed as error:
        return error
    return None


def _least_size(spec: RoundSpec, request: PlanRequest, tuning: Tuning) -> FunctionSize:
    """Raises RoundFailed if the round fits no function."""
    limits = declared(spec.function.platform).capabilities
    sizes = range(spec.function.memory_mib, limits.memory_mib.stop, _STEP_MIB)
    longest = limits.timeout_seconds[-1]

    def failure(memory_mib: int, seconds: int = longest) -> RoundFailed | None:
        function = replace(spec.function, memory_mib=memory_mib, timeout_seconds=seconds)
        return _failure(replace(spec, function=function), request, tuning)

    if (problem := failure(sizes[-1])) is not None:
        raise problem
    index = bisect_left(sizes[:-1], True, key=lambda size: failure(size - HEADROOM_MIB) is None)
    memory_mib = sizes[index]
    # A function must finish a whole part of every update within one invocation.
    default = spec.function.timeout_seconds
    timeouts = range(default, longest, default)
    timeout = next((limit for limit in timeouts if failure(memory_mib, limit) is None), longest)
    return FunctionSize(memory_mib, None if timeout == default else timeout)


def _full_round(spec: RoundSpec, model: TensorLayout) -> PlanRequest:
    """Describe a round with earlier state, to which every site delivers. Keys are placeholders."""
    layout = model.taking(Selection.asked(spec))
    if spec.aggregation.base is None:  # the output omits the other tensors
        layout = TensorLayout.of(tensor[:3] for tensor in layout.combined)
    layout = layout.with_roles(spec.aggregation.buffers, spec.updates.content)
    base = None if spec.aggregation.base is None else _base(spec, layout)
    spans: tuple[Span, ...] = ()
    size = layout.size
    if base is not None and base.patch is not None:
        # Sites encode the same tensors as the patch.
        encoded = PatchLayout(layout, base.patch.encoding)
        spans = encoded.spans
        size = encoded.stored().size
    extents = (Extent(0, size, 0, 0),)
    count = spec.updates.max_count or len(spec.members or ())
    participants = [
        Participant(f"{spec.updates.prefix}{number}", "", None, 1, extents, spans=spans)
        for number in range(count)
    ]
    return PlanRequest("", layout, participants, base_model=base)


def _base(spec: RoundSpec, layout: TensorLayout) -> BaseModelPlan:
    output = spec.output
    patch = None
    if output.patch is not None and output.patch_key is not None:
        patch = PatchOutput(output.patch.lower(), output.patch_key)
    keys = {} if output.state_prefix is None else spec.state_keys(output.state_prefix)
    has_residual = patch is not None and keeps_residual(patch.encoding, layout)
    state_bytes = state_layout(layout).size
    vectors = tuple(
        StateVector(name, _pinned(key, state_bytes), key)
        for name, key in keys.items()
        if name != RESIDUAL or has_residual
    )
    return BaseModelPlan(spec.updates.content, _pinned(output.key, layout.size), vectors, patch)


def _pinned(key: str, size: int) -> PinnedInput:
    return PinnedInput(UpdateObject(key, "", None), (Extent(0, size, 0, 0),))
