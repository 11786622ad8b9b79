"""Recompute a committed output from the updates in its manifest and compare it bit by bit.

Each thread holds one block, so memory use depends on neither model size nor number of updates.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from random import Random, SystemRandom

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding._tools.custom_methods.method_file import Reference
from gradsharding._tools.verification.comparison import ComparedBlock, Comparison, compare_copy
from gradsharding._tools.verification.custom import custom_step, function_of
from gradsharding._tools.verification.expected import Expected
from gradsharding._tools.verification.manifest import CommittedRound, UsedUpdate
from gradsharding._tools.verification.measured import (
    check_choice,
    measured_factors,
    measured_gram,
    measured_of,
    noise_of,
    recorded_factors,
)
from gradsharding._tools.verification.outputs import CheckedOutput
from gradsharding._tools.verification.outputs import FirstDifference as FirstDifference
from gradsharding._tools.verification.patch import patch_of
from gradsharding._tools.verification.reading import (
    model_reader,
    plain_reader,
    split_runs,
    update_reader,
)
from gradsharding._tools.verification.roles import roles_of
from gradsharding._tools.verification.sampling import Sample, Trusted, trusted_by_sample
from gradsharding._tools.verification.scope import Scope
from gradsharding._tools.verification.state import state_of
from gradsharding._tools.verification.workers import Watch, Workers, default_threads
from gradsharding.errors.reason import WarningCode
from gradsharding_reducer.methods.base import Shape

MAX_HELD_BLOCKS = 8
"""The most full blocks that a thread holds. A mean of more updates adds them as they arrive."""


@dataclass(frozen=True, slots=True)
class Verified:
    """The result of a verification.

    Attributes:
        participants: Number of aggregated updates.
        bytes_read: Bytes of tensor data read from the store.
        output: The verified object.
        difference: The first difference, or None if all bits are equal.
        sample: What was checked, or None if no sample was requested.
    """

    participants: int
    bytes_read: int
    output: ObjectInfo
    difference: FirstDifference | None
    sample: Sample | None = None


def verify(
    updates: Bucket,
    output: Bucket,
    key: str,
    watch: Watch = lambda _read, _total: None,
    *,
    block_elements: int = 1 << 20,
    noise_secret: bytes | None = None,
    method_file: Reference | None = None,
    argument: str = "method",
    sample: float | None = None,
    random: Random | None = None,
    threads: int | None = None,
) -> Verified:
    """Compare an output, its state and its patch with the reference, up to the first difference.

    Args:
        updates: The bucket that contains the updates.
        output: The bucket that contains the output and its manifest.
        key: The output's key.
        watch: Callback receiving (bytes_read, total_bytes), in the caller's thread.
        block_elements: Elements that a thread compares at a time. The default is 8 MiB as float64.
            Methods that hold all updates at once get four times as many elements, divided among
            the updates, so that reads do not become too short.
        noise_secret: The secret of a round that added noise.
        method_file: The file of a round's custom method. No other code is ever loaded.
        argument: How messages name ``method_file``.
        sample: The percentage of the model to compare, above 0. None and 100 check everything.
        random: Chooses the sample. Nobody who wrote the output can predict the default.
        threads: The number of blocks to compare at once. The default depends on the cores.

    Returns:
        The result, including the first difference if there is one.

    Raises:
        RoundFailed: The output cannot be verified. The reason is NoManifest, ManifestUnreadable,
            MethodUnknown, NoOutput, ForeignOutput, OutputChanged, NoiseSecretNeeded, UpdateGone
            or UpdateUnreadable.
        ResourceError: ``method_file`` is missing or not the round's, or its function fails. Or
            the round cannot be verified by a sample.
        StoreError: A request to the store failed.
    """
    round_ = CommittedRound(output, key)
    manifest = round_.manifest
    participants = round_.participants
    method = round_.method
    percent = None if sample == 100 else sample
    trusted = () if percent is None else trusted_by_sample(round_)
    function = function_of(round_, method_file, argument)
    info = round_.stat(key, "although its manifest does: rerun the round")
    header, read_model = model_reader(round_, info)
    layout = TensorLayout.of((tensor.name, tensor.dtype, tensor.shape) for tensor in header.tensors)
    selection = round_.selection()
    if manifest.base:
        layout = layout.taking(selection)
    weights = round_.weights
    mean = None
    if manifest.secure is not None:
        from gradsharding._tools.verification.unmasking import unmasked  # imports cryptography

        # No single update can be read, so their mean takes part as the only one.
        weights = [1]
        (layout, mean) = unmasked(updates, round_, layout)
    roles = roles_of(round_, layout)
    model = CheckedOutput("", layout, read_model)
    # Up to 0.11.0, a round dropped the integer tensors that only some deltas had.
    omits = any(code == WarningCode.TENSORS_LEFT_OUT for code, _ in manifest.warnings)
    omits |= manifest.freezes_integers and not manifest.base
    open_update = partial(
        update_reader, updates, layout=layout, selection=selection, omits_integers=omits
    )
    clients = [mean] if mean else [*map(open_update, participants)]
    max_norm = round_.positive(manifest.max_norm)
    base = None
    deltas = False
    if method.needs_base or manifest.base:
        deltas, pinned, _ = round_.base_state()
        if method.needs_base or deltas or max_norm is not None:
            base = plain_reader(output, UsedUpdate(*pinned, 1), layout.whole)
    exact = roles.statistics | roles.quantized
    patch = patch_of(round_, info, header.data_start, layout, exact)
    state = state_of(round_, layout)
    # Copying needs a base and an aggregated tensor.
    round_.require(not layout.copied or (base and layout.runs))
    noise = None
    if max_norm is not None:
        planned = replace(layout, statistics=roles.statistics, quantized=roles.quantized)
        noise = noise_of(round_, planned, max_norm, noise_secret)
    step = block_elements
    if method.shape is Shape.GATHER:
        step = 4 * block_elements // len(participants) + 1
    whole = Scope.whole(layout, roles, patch, step)
    scope = whole
    if percent is not None:
        scope = whole.sampled(percent, block_elements, random or SystemRandom())
    has_norms = (max_norm is not None or method.needs_gram) and Trusted.NORMS not in trusted
    checks_choice = method.chooses and Trusted.SELECTION not in trusted
    center = base if has_norms and not deltas else None
    candidates = [*map(open_update, measured_of(round_))] if checks_choice else []
    measured = [*candidates, *(clients if has_norms else ())]
    runs = scope.aggregated_runs
    to_read = (
        sum(update.size(runs) for update in clients)
        + sum(update.size(roles.measured.runs) for update in measured)
        + (roles.measured.bytes_combined if center else 0)
        + scope.size * (2 if base else 1)
        + state.size(runs)
        + (patch.size(runs) if patch else 0)
    )
    workers = Workers(threads or default_threads(), to_read, watch)
    tally = _Tally()

    def result() -> Verified:
        checked = None if sample is None else Sample(sample, tally.equal_bytes, whole.size, trusted)
        return Verified(len(participants), workers.bytes_read, info, tally.difference, checked)

    if layout.copied and base:
        copied = split_runs(scope.copied, block_elements)
        with workers.map(partial(compare_copy, model, base), copied) as found:
            tally.add(found)
        if tally.difference is not None:
            return result()
    if checks_choice:
        readers = [update.read for update in candidates]
        check_choice(round_, workers, readers, roles.measured, 4 * block_elements)
    readers = [update.read for update in clients]
    gram = []
    if method.needs_gram:
        gram = measured_gram(workers, readers, center, roles.measured, 4 * block_elements)
    custom = None if function is None else custom_step(updates, round_, function, gram)
    factors = None
    if max_norm is not None and Trusted.NORMS in trusted:
        factors = recorded_factors(round_, max_norm)
    elif max_norm is not None:
        factors = measured_factors(
            round_, max_norm, workers, readers, center, roles.measured, block_elements
        )
    if any(participant.staleness for participant in participants):
        clipping = zip(factors or [1.0] * len(participants), participants, strict=True)
        factors = [factor * participant.discount for factor, participant in clipping]
    expected = Expected(method, round_.parameters, weights, deltas, factors, noise, patch, custom)
    fits_in_memory = len(clients) * step <= MAX_HELD_BLOCKS * block_elements
    # A custom method divides a block itself, into calls of the reducer's width.
    uses_chunks = fits_in_memory and custom is None
    comparison = Comparison(round_, expected, readers, base, state, model, uses_chunks)
    # Nothing promises that a user's function can run in several threads.
    with workers.map(comparison.compare, scope.blocks(), is_thread_safe=custom is None) as found:
        tally.add(found)
    return result()


@dataclass(slots=True)
class _Tally:
    """The model's bytes that were found equal, and the difference that ended the comparison."""

    equal_bytes: int = 0
    difference: FirstDifference | None = None

    def add(self, compared: Iterable[ComparedBlock]) -> None:
        """Count blocks up to the first that differs."""
        for block, difference in compared:
            if difference is not None:
                self.difference = difference
                return
            self.equal_bytes += block.end - block.start
