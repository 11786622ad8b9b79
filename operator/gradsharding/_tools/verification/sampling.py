"""Choose the parts of a sampled verification, and record what it has not recomputed."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Any

from gradsharding._tools.verification.manifest import CommittedRound
from gradsharding.errors import ResourceError
from gradsharding_reducer.task import Run


class Trusted(StrEnum):
    """A result that a sample takes from the manifest, because recomputing it needs every byte."""

    NORMS = "norms"
    SELECTION = "selection"


@dataclass(frozen=True, slots=True)
class Sample:
    """The extent of a sampled verification.

    Attributes:
        requested_percent: The share that was asked for. Parts are whole, so more may be checked.
        checked_bytes: The model's bytes that were found equal, along with their state and patch.
        total_bytes: The size of the model's tensors.
        trusted: What was taken from the manifest instead of being recomputed.
    """

    requested_percent: float
    checked_bytes: int
    total_bytes: int
    trusted: tuple[Trusted, ...] = ()

    @property
    def checked_percent(self) -> float:
        """The checked share, rounded down to two decimals so that it is never overstated."""
        if not self.total_bytes:
            return 100.0
        return self.checked_bytes * 10_000 // self.total_bytes / 100

    @property
    def is_complete(self) -> bool:
        """Whether it has checked all that a verification without a sample does."""
        return self.checked_bytes == self.total_bytes and not self.trusted

    def to_dict(self) -> dict[str, Any]:
        """Return the ``sample`` object of ``gradsharding verify --json``."""
        return {
            "requested_percent": self.requested_percent,
            "checked_percent": self.checked_percent,
            "checked_bytes": self.checked_bytes,
            "total_bytes": self.total_bytes,
            "trusted": list(self.trusted),
        }


def trusted_by_sample(round_: CommittedRound) -> tuple[Trusted, ...]:
    """List what a sample must trust. Raises ResourceError if the manifest does not record it."""
    if round_.manifest.noise_multiplier is not None:
        raise _refusal(round_, "a round with noise keeps the updates' norms secret")
    if round_.method.needs_gram:
        raise _refusal(round_, "its method takes `gram`, which the manifest does not record")
    trusted = []
    if round_.manifest.max_norm is not None:
        trusted.append(Trusted.NORMS)
    if round_.method.chooses:
        trusted.append(Trusted.SELECTION)
    return tuple(trusted)


def _refusal(round_: CommittedRound, cause: str) -> ResourceError:
    return ResourceError(
        f"{round_.key} cannot be verified by a sample: {cause}, so every byte of the updates is "
        "needed. Verify it without a sample"
    )


def choose(parts: Sequence[Run], percent: float, random: Random) -> set[Run]:
    """Choose random parts until they hold at least ``percent`` of the bytes, and at least one."""
    wanted_bytes = bytes_of(parts) * percent / 100
    chosen: set[Run] = set()
    chosen_bytes = 0
    for part in random.sample(parts, len(parts)):
        chosen.add(part)
        chosen_bytes += part.end - part.start
        if chosen_bytes >= wanted_bytes:
            break
    return chosen


def bytes_of(runs: Iterable[Run]) -> int:
    """Return the total size of the runs."""
    return sum(run.end - run.start for run in runs)
