"""Verify the tensors that are not trained weights: normalization statistics and quantized tensors.

The manifest names both kinds. If it names none, every tensor is verified as a weight.
"""

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._tools.verification import reference
from gradsharding._tools.verification.manifest import CommittedRound, UsedUpdate
from gradsharding._tools.verification.values import Values, verbatim
from gradsharding.formats import quoted
from gradsharding_reducer.task import Run


class Role(Enum):
    """The treatment of a tensor."""

    WEIGHT = auto()
    STATISTIC = auto()
    """Bypasses the server optimizer."""
    FROZEN = auto()
    """A statistic or integer in a round with noise: the base's bytes, or zeros without a base."""
    QUANTIZED = auto()
    """The bytes that all participants and the base share."""


class Roles(NamedTuple):
    """The names that the manifest records, and the layout's runs, split where the role changes."""

    statistics: frozenset[str]
    quantized: frozenset[str]
    runs: Sequence[tuple[Run, Role]]
    measured: TensorLayout
    """The layout whose runs count toward norms and distances."""


def roles_of(round_: CommittedRound, layout: TensorLayout) -> Roles:
    """Read the roles from the manifest. Raises RoundFailed if they do not fit the layout."""
    manifest = round_.manifest
    statistics = frozenset(manifest.statistics)
    quantized = frozenset(manifest.quantized)
    dtypes = {tensor.name: tensor.dtype for tensor in layout.combined}
    round_.require(statistics | quantized <= dtypes.keys())
    round_.require(all(reference.is_float(dtypes[name]) for name in statistics))
    has_noise = manifest.noise_multiplier is not None
    roles = dict.fromkeys(statistics, Role.FROZEN if has_noise else Role.STATISTIC)
    if manifest.freezes_integers:
        integers = (name for name, dtype in dtypes.items() if not reference.is_float(dtype))
        roles |= dict.fromkeys(integers, Role.FROZEN)
    roles |= dict.fromkeys(quantized, Role.QUANTIZED)
    runs: list[tuple[Run, Role]] = []
    for name, dtype, _, start, end in layout.combined:
        if start == end:
            continue
        role = roles.get(name, Role.WEIGHT)
        first = start
        if runs and (runs[-1][0].dtype, runs[-1][0].end, runs[-1][1]) == (dtype, start, role):
            first = runs.pop()[0].start
        runs.append((Run(dtype, first, end), role))
    left_out = {name for name, role in roles.items() if role is not Role.STATISTIC}
    if round_.method.needs_gram:
        left_out |= statistics
    measured = TensorLayout(layout.tensors, layout.copied | left_out)
    return Roles(statistics, quantized, runs, measured)


def shared_bytes(
    round_: CommittedRound,
    layout: TensorLayout,
    block: Run,
    clients: Iterable[tuple[UsedUpdate, Values]],
    base: bytes | None,
) -> bytes:
    """Return a quantized block. Raises RoundFailed if a participant should have been excluded."""
    shared = base
    for participant, values in clients:
        data = verbatim(values)
        shared = data if shared is None else shared
        at = reference.first_difference(data, shared)
        if at is not None:
            raise round_.modified(
                f"it lists {quoted(layout.tensor_at(block.start + at).name)} as quantized, but "
                f"{participant.key} has different values for it"
            )
    assert shared is not None  # a manifest has at least one participant
    return shared
