"""Recompute a committed output from the updates in its manifest and compare it bit by bit.

Data is processed in blocks, so memory use depends on neither model size nor number of updates.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from gradsharding.errors import RoundFailed
from gradsharding.planning.layout import TensorLayout
from gradsharding.reason import Reason, WarningCode
from gradsharding.rounds.keys import MANIFEST_SUFFIX
from gradsharding.rounds.warnings import warnings_in
from gradsharding.verification import reference
from gradsharding.verification.added_noise import noise_of
from gradsharding.verification.manifest import (
    Participant,
    base_state_of,
    check_shares,
    max_norm_of,
    method_of,
    participants_of,
    read_manifest,
    selection_of,
    unreadable,
)
from gradsharding.verification.measured import check_choice, measured_factors, measured_of
from gradsharding.verification.reading import (
    Read,
    model_reader,
    update_reader,
)
from gradsharding.verification.roles import Role, roles_of, shared_bytes
from gradsharding.verification.server import Compute, Output, server_work
from gradsharding.verification.watching import ReadCounter, Watch
from gradsharding_reducer.methods.base import Shape
from gradsharding_reducer.task import DTYPES, Run

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from gradsharding.store import Bucket, ObjectInfo

READS_AHEAD = 4


class Difference(NamedTuple):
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


@dataclass(frozen=True, slots=True)
class Verified:
    """The result of a verification.

    Attributes:
        participants: Number of aggregated updates.
        bytes_read: Bytes of tensor data read from the store.
        output: The verified object.
        difference: The first difference, or None if all bits are equal.
    """

    participants: int
    bytes_read: int
    output: ObjectInfo
    difference: Difference | None


def verify(
    updates: Bucket,
    output: Bucket,
    key: str,
    watch: Watch = lambda _read, _total: None,
    *,
    block_elements: int = 1 << 20,
    noise_secret: bytes | None = None,
) -> Verified:
    """Compare an output with the reference implementation, stopping at the first difference.

    Args:
        updates: The bucket that contains the updates.
        output: The bucket that contains the output and its manifest.
        key: The output's key.
        watch: Callback receiving (bytes_read, total_bytes).
        block_elements: Elements to compare at a time. The default is 8 MiB as float64, of which
            NumPy holds three copies. Methods that hold all updates at once get four times as many
            elements, divided among the updates, so that reads do not become too short.
        noise_secret: The secret of a round that added noise.

    Returns:
        The result, including the first difference if there is one.

    Raises:
        RoundFailed: The output cannot be verified. The reason is NoManifest, ManifestUnreadable,
            MethodUnknown, NoOutput, ForeignOutput, OutputChanged, NoiseSecretNeeded, UpdateGone
            or UpdateUnreadable.
        StoreError: A request to the store failed.
    """
    document = read_manifest(output, key)
    participants = participants_of(document, key)
    check_shares(document, participants, key)
    method, parameters = method_of(document, key)
    if not method.takes_weights and any(one.weight != 1 for one in participants):
        raise unreadable(key + MANIFEST_SUFFIX)
    info = output.stat(key)
    if info is None:
        raise RoundFailed(
            Reason.NO_OUTPUT,
            f"{output.name}/{key} no longer exists, although its manifest does: rerun the round",
        )
    weights = [participant.weight for participant in participants]
    header, read_model = model_reader(output, info, document, sum(weights))
    layout = TensorLayout.of((tensor.name, tensor.dtype, tensor.shape) for tensor in header.tensors)
    selection = selection_of(document, key)
    if "base" in document:
        layout = layout.taking(selection)
    roles = roles_of(document, key, layout)
    model = Output("", layout, read_model)
    omits = any(one.code == WarningCode.TENSORS_LEFT_OUT for one in warnings_in(document))
    clients = [
        update_reader(updates, one, layout, selection, omits_integers=omits) for one in participants
    ]
    before, before_bytes, written, server = list[Read](), 0, [model], None
    base_state = base_state_of(document, key) if "base" in document else None
    max_norm = max_norm_of(document, key)
    if method.needs_base:
        server = server_work(document, key, method, parameters, output, layout, sum(weights))
        before, before_bytes = server.before, server.before_bytes
        written = [model, *server.vectors]
    elif max_norm is not None and base_state is not None and not base_state.deltas:
        before = [update_reader(output, Participant(*base_state.base, 1), layout.whole)]
        before_bytes = layout.bytes_combined
    if layout.copied and not (before and layout.runs):
        raise unreadable(key + MANIFEST_SUFFIX)  # copying needs a base and an aggregated tensor
    noise = None
    if max_norm is not None:
        planned = replace(layout, statistics=roles.statistics, quantized=roles.quantized)
        noise = noise_of(document, key, participants, planned, max_norm, noise_secret)
    base = (
        before[0]
        if base_state is not None and not base_state.deltas and max_norm is not None
        else None
    )
    measured = measured_of(document, key) if method.chooses else []
    measuring = len(measured) + (0 if max_norm is None else len(clients) + (base is not None))
    reads = len(clients) + 1  # plus the output
    states = sum(vector.layout.size for vector in written[1:])
    to_read = layout.bytes_combined * reads + states + before_bytes + 2 * layout.bytes_copied
    counter = ReadCounter(to_read + roles.measured.bytes_combined * measuring, watch)
    if layout.copied:
        found = _changed_copy(model, before[0], counter, block_elements)
        if found is not None:
            return Verified(len(participants), counter.bytes_read, info, found)
    if method.chooses:
        candidates = [
            update_reader(updates, one, layout, selection, omits_integers=omits) for one in measured
        ]
        check_choice(
            document, key, [*map(counter.reader, candidates)], roles.measured, 4 * block_elements
        )
    factors = None
    if max_norm is not None:
        factors = measured_factors(
            max_norm,
            document,
            key,
            [*map(counter.reader, clients)],
            None if base is None else counter.reader(base),
            roles.measured,
            block_elements,
        )
    compute: Compute
    if server is not None:
        compute = server.compute(factors)
    elif factors is not None:
        compute = partial(_clipped, factors)
    else:
        compute = partial(_without_base, reference.METHODS[method.name], parameters)
    deltas = base_state is not None and base_state.deltas
    statistic = compute if server is None else partial(_unstepped, factors, deltas)
    readers = [*before, *clients, *(one.read for one in written)]
    step = (
        4 * block_elements // len(participants) + 1
        if method.shape is Shape.GATHER
        else block_elements
    )

    def blocks() -> Iterator[tuple[Run, Role]]:
        return ((block, role) for run, role in roles.runs for block in _blocks([run], step))

    jobs = (partial(read, block) for block, _ in blocks() for read in readers)
    with closing(_prefetched(jobs)) as ahead:
        bodies = counter.each(ahead)
        for block, role in blocks():
            earlier = list(islice(bodies, len(before)))
            client_bodies = islice(bodies, len(clients))
            expected: Sequence[bytes]
            if role is Role.QUANTIZED:
                named = zip(participants, client_bodies, strict=True)
                expected = [shared_bytes(key, layout, block, named, next(iter(earlier), None))]
            elif role is Role.FROZEN:
                deque(client_bodies, maxlen=0)  # skip them
                expected = earlier[:1] or [bytes(block.end - block.start)]
            elif role is Role.STATISTIC:
                expected = statistic(block.dtype, client_bodies, weights, earlier, None)
            else:
                added = None
                if noise is not None and reference.is_float(block.dtype):
                    count = (block.end - block.start) // DTYPES[block.dtype]
                    added = noise(block.start, block.dtype, count)
                expected = compute(block.dtype, client_bodies, weights, earlier, added)
            if role is not Role.WEIGHT:  # the optimizer state of other tensors is +0
                spans = (vector.span(block) for vector in written[1:])
                expected = [expected[0], *(bytes(span.end - span.start) for span in spans)]
            for one, wanted in zip(written, expected, strict=True):
                actual = next(bodies)
                at = reference.first_difference(actual, wanted)
                if at is not None:
                    found = _difference(one, one.span(block), at, actual, wanted)
                    return Verified(len(participants), counter.bytes_read, info, found)
    return Verified(len(participants), counter.bytes_read, info, None)


def _changed_copy(
    model: Output, base: Read, counter: ReadCounter, elements: int
) -> Difference | None:
    """Find the first element that differs from the base among the tensors copied from it."""
    blocks = list(_blocks(model.layout.copied_runs, elements))
    jobs = (partial(read, block) for block in blocks for read in (base, model.read))
    with closing(_prefetched(jobs)) as ahead:
        bodies = counter.each(ahead)
        for block in blocks:
            wanted, actual = next(bodies), next(bodies)
            at = reference.first_difference(actual, wanted)
            if at is not None:
                return _difference(model, block, at, actual, wanted)
    return None


def _without_base(
    method: reference.Reference,
    parameters: Mapping[str, Any],
    dtype: str,
    clients: Iterable[bytes],
    weights: Sequence[int],
    _before: Sequence[bytes],
    _noise: NDArray[np.float64] | None,
) -> list[bytes]:
    """Compute the output of a method that has no base."""
    return [method(dtype, clients, weights, **parameters)]


def _clipped(
    factors: Sequence[float],
    dtype: str,
    clients: Iterable[bytes],
    weights: Sequence[int],
    before: Sequence[bytes],
    noise: NDArray[np.float64] | None,
) -> list[bytes]:
    """Compute the mean of updates clipped by ``factors``, towards the base if there is one."""
    base = before[0] if before else None
    return [reference.clipped_mean(dtype, clients, weights, factors, base, noise)]


def _unstepped(
    factors: Sequence[float] | None,
    deltas: bool,
    dtype: str,
    clients: Iterable[bytes],
    weights: Sequence[int],
    before: Sequence[bytes],
    _noise: NDArray[np.float64] | None,
) -> list[bytes]:
    """Compute statistics in a round with a server optimizer, which they bypass."""
    if deltas:
        model, _ = reference.server_step(
            dtype, clients, weights, before[0], [], True, lambda change, _: (change, []), factors
        )
        return [model]
    if factors is None:
        return [reference.weighted_mean(dtype, clients, weights)]
    return [reference.clipped_mean(dtype, clients, weights, factors, before[0])]


def _blocks(runs: Sequence[Run], max_elements: int) -> Iterator[Run]:
    """Split runs into blocks of at most ``max_elements`` elements."""
    for run in runs:
        step = max_elements * DTYPES[run.dtype]
        for start in range(run.start, run.end, step):
            yield Run(run.dtype, start, min(start + step, run.end))


def _prefetched(jobs: Iterable[Callable[[], bytes]]) -> Generator[bytes]:
    """Yield the jobs' results in order, running ``READS_AHEAD`` of them concurrently."""
    pool = ThreadPoolExecutor(READS_AHEAD, thread_name_prefix="verify")
    waiting: deque[Future[bytes]] = deque()
    try:
        for job in jobs:
            waiting.append(pool.submit(job))
            if len(waiting) > READS_AHEAD:
                yield waiting.popleft().result()
        while waiting:
            yield waiting.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)


def _difference(one: Output, block: Run, at: int, actual: bytes, expected: bytes) -> Difference:
    tensor = one.layout.tensor_at(block.start + at)
    width = DTYPES[tensor.dtype]
    first = at // width * width  # blocks start at an element boundary
    number = (block.start + first - tensor.start) // width
    position = tuple(int(i) for i in np.unravel_index(number, tensor.shape))
    values = (
        reference.element(tensor.dtype, data[first : first + width]) for data in (actual, expected)
    )
    name = f"{one.name} of {tensor.name}" if one.name else tensor.name
    return Difference(name, position, *values)
