"""Reject rounds that exceed their functions' limits, with the setting that fixes each."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.memory import (
    MAX_MEMORY_MIB,
    MAX_PART,
    MAX_PARTS,
    MAX_TIMEOUT_SECONDS,
)
from gradsharding._coordinator.planning.sizing.pace import sure_rate
from gradsharding._shared.text import format_mib
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.methods import DEFAULT, METHODS
from gradsharding_reducer.methods.base import Shape

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding._coordinator.planning.sizing.request import SizingRequest

_FEWER_UPDATES = "use fewer updates (spec.updates.maxCount)"


class NoRemedy(RoundFailed):
    """No value that the schema allows is sufficient. The message suggests an alternative."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The reason that no sizing fits: ``field`` must increase from ``current`` to ``needed``.

    ``maximum`` is the schema's limit, and ``otherwise`` the fix if that is not enough.
    """

    reason: Reason
    message: str
    field: str
    current: int
    needed: int
    maximum: int
    otherwise: str

    @property
    def has_no_remedy(self) -> bool:
        return self.needed > self.maximum

    @property
    def setting(self) -> str:
        return f"spec.function.{self.field} to {self.needed} or more"

    def failure(self, *others: Refusal) -> RoundFailed:
        """Create the error. ``others`` are settings that must also increase."""
        if self.has_no_remedy:
            remedy = (
                f"even the maximum spec.function.{self.field} ({self.maximum}) is not enough: "
                f"{self.otherwise}"
            )
        else:
            remedy = (
                f"spec.function.{self.field} is {self.current}: set it to {self.needed} or more"
            )
            remedy += "".join(f", and {other.setting}" for other in others)
        kind = NoRemedy if self.has_no_remedy else RoundFailed
        return kind(self.reason, f"{self.message}; {remedy}")


def within_limits(request: SizingRequest) -> SizingRequest:
    """Return the request, with its parts in temporary files if they exceed the functions' memory.

    Raises RoundFailed unless the smallest sizing then fits the functions' memory and timeout.
    """
    refusals = _refusals(request)
    if not refusals:
        return request
    failure = _failure(refusals)
    in_files = replace(request, has_parts_in_files=True)
    to_hold = _least_memory(request)
    files_help = request.memory_mib < to_hold and _least_memory(in_files) < to_hold
    if not (request.allows_files and files_help):
        raise failure
    remaining = _refusals(in_files)
    if not remaining:
        return in_files
    if request.least_part > MAX_PART or any(refusal.has_no_remedy for refusal in remaining):
        raise failure
    settings = ", and ".join(refusal.setting for refusal in remaining)
    alternative = f"or, to keep the parts in temporary files, set only {settings}"
    raise RoundFailed(failure.reason, f"{failure.message}; {alternative}")


def _failure(refusals: Sequence[Refusal]) -> RoundFailed:
    for refusal in refusals:
        if refusal.has_no_remedy:  # reported on its own, since other advice would not help
            return refusal.failure()
    return refusals[0].failure(*refusals[1:])


def _refusals(request: SizingRequest) -> list[Refusal]:
    """List the settings that are too low for the smallest sizing."""
    reading = min(request.least_part, request.size)  # the model may be smaller than a part
    to_hold = _least_memory(request)
    to_finish = request.pace.least_memory(reading)
    needed = max(to_hold, to_finish)
    # More memory can mean more CPU, so the timeout is judged at the memory that will be advised.
    # Following the advice once is then enough.
    advised = replace(request, memory_mib=max(request.memory_mib, needed))
    refusals = []
    if request.timeout_seconds < (
        seconds := request.pace.least_timeout(advised.memory_mib, reading)
    ):
        refusals.append(_too_short(advised, seconds, reading))
    if request.memory_mib < to_hold:
        refusals.append(_too_small(request, needed))
    elif request.memory_mib < to_finish:
        refusals.append(_too_slow(request, needed, reading))
    return refusals


def more_memory(memory_mib: int) -> str:
    """Suggest a fix for functions that ran out of memory despite the prediction."""
    if memory_mib >= MAX_MEMORY_MIB:
        return (
            f"spec.function.memoryMiB is already at its maximum ({MAX_MEMORY_MIB}): "
            "use fewer updates"
        )
    return f"increase spec.function.memoryMiB, for example to {min(2 * memory_mib, MAX_MEMORY_MIB)}"


def _least_memory(request: SizingRequest) -> int:
    """Return the memory in MiB for the smallest part and the shortest range."""
    return request.least_memory(request.least_part, in_files=request.has_parts_in_files)


def _too_short(request: SizingRequest, needed: int, reading: int) -> Refusal:
    """Report a timeout too short for the smallest part."""
    memory_mib = request.memory_mib
    max_updates = bisect_right(
        range(1, request.sources),
        MAX_TIMEOUT_SECONDS,
        key=lambda count: replace(request, sources=count).pace.least_timeout(memory_mib, reading),
    )
    rate = sure_rate(memory_mib, request.platform)
    return Refusal(
        Reason.TIMEOUT_TOO_SHORT,
        f"reading {format_mib(reading)} from each of {request.sources} updates at "
        f"{rate / 1e6:.0f} MB/s must take less than half of the timeout",
        "timeoutSeconds", request.timeout_seconds, needed, MAX_TIMEOUT_SECONDS,
        f"use at most {max_updates} updates (spec.updates.maxCount)",
    )  # fmt: skip


def _too_slow(request: SizingRequest, needed: int, reading: int) -> Refusal:
    """Report that the CPU share of this memory size is too small for any timeout."""
    message = (
        f"a function with {request.memory_mib} MiB gets too little CPU to process "
        f"{format_mib(reading)} from each of {request.sources} updates in half of the maximum timeout "
        f"({MAX_TIMEOUT_SECONDS} seconds)"
    )
    settings = ("memoryMiB", request.memory_mib, needed, MAX_MEMORY_MIB)
    return Refusal(Reason.MEMORY_TOO_SMALL, message, *settings, _FEWER_UPDATES)


def _too_small(request: SizingRequest, needed: int) -> Refusal:
    """Report what does not fit in memory: a patch's parts, the method, a part or the task."""
    settings = ("memoryMiB", request.memory_mib, needed, MAX_MEMORY_MIB)
    least = request.least_part
    if request.patched_part:
        return Refusal(
            Reason.METHOD_NEEDS_MEMORY,
            f"each part of a patch but the last needs {format_mib(request.min_part)}, so a function "
            f"holds up to {format_mib(least)} of the model, and {format_mib(request.body_bytes(least))} "
            "with the patch and any state",
            *settings,
            "use a base without large unselected tensors, or run the round without a patch",
        )
    # The method is the cause only if the default method would fit.
    if _least_memory(replace(request, method=METHODS[DEFAULT], bodies=1.0)) <= request.memory_mib:
        return Refusal(Reason.METHOD_NEEDS_MEMORY, working_set(request), *settings, _FEWER_UPDATES)
    if least > request.min_part:
        total = request.size + request.header_bytes
        return Refusal(
            Reason.MODEL_TOO_LARGE,
            f"an output of {total / 2**30:.1f} GiB needs parts of {format_mib(least, 1)}, because "
            f"an upload has at most {MAX_PARTS} parts, and a function must hold one in memory",
            *settings,
            "aggregate the model in several rounds, each over a subset of its tensors",
        )
    return Refusal(
        Reason.MEMORY_TOO_SMALL,
        f"a function has too little memory for a task with {request.sources} updates, the smallest "
        f"part ({format_mib(least)}) and the output header ({format_mib(request.header_bytes, 1)})",
        *settings,
        f"{_FEWER_UPDATES} or fewer tensors",
    )


def working_set(footprint: memory.Footprint) -> str:
    """Describe what the method keeps in memory."""
    method = footprint.method
    sources = footprint.sources
    subject = method.describe(sources)
    if method.shape is Shape.GATHER:
        holds = f"ranges of {sources} updates"
    elif method.vectors:
        holds = (
            f"parts of {method.outputs} outputs and ranges of the base and of "
            f"{len(method.vectors)} state vectors"
        )
    elif method.needs_base:
        holds = "ranges of an update and of the base"
    else:
        holds = "ranges of an update and their intermediate results"
    at_least = f"at least {memory.least_range(method) >> 10} KiB"
    return f"{subject} keeps {holds} in memory at once, {at_least} each"
