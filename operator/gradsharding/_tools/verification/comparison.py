"""Compute the reference for one block of a round's outputs, and compare the two."""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import NamedTuple

from gradsharding._tools.verification import reference
from gradsharding._tools.verification.expected import Block, Expected
from gradsharding._tools.verification.manifest import CommittedRound
from gradsharding._tools.verification.outputs import CheckedOutput, Compared, FirstDifference
from gradsharding._tools.verification.reading import Read, split_runs
from gradsharding._tools.verification.roles import Role, shared_bytes
from gradsharding._tools.verification.state import StateVectors
from gradsharding._tools.verification.values import Decoded, Values, verbatim
from gradsharding._tools.verification.workers import Fetch, Reader
from gradsharding_reducer.task import DTYPES, Run

CHUNK_ELEMENTS = 1 << 16
"""A multiple of ``quantized.BLOCK``, because the values of such a block share a scale."""

Compute = Callable[[Run, Iterable[Values], Sequence[bytes]], Block]
"""Takes a block, the clients' elements, and those of the base and the previous state."""


class ComparedBlock(NamedTuple):
    """A block of the model, and its first difference if it has one."""

    block: Run
    difference: FirstDifference | None


@dataclass(frozen=True, slots=True)
class Comparison:
    """The inputs and outputs of a round. Several threads may compare blocks at once.

    Attributes:
        round_: The round.
        expected: Its arithmetic.
        clients: The readers of its updates.
        base: The reader of its base, if the arithmetic needs one.
        state: The state vectors that it read and wrote.
        model: Its model.
        uses_chunks: Whether to hold a block of all clients at once, and compute it in chunks.
    """

    round_: CommittedRound
    expected: Expected
    clients: Sequence[Reader]
    base: Read | None
    state: StateVectors
    model: CheckedOutput
    uses_chunks: bool

    def compare(self, item: tuple[Run, Role], fetch: Fetch) -> ComparedBlock:
        """Find the block's first difference in the model, else the state, else the patch."""
        block, role = item
        patch = self.expected.patch
        before = [self.base, *self.state.before] if self.base else []
        written: list[Compared] = [self.model, *self.state.written, *([patch] if patch else [])]
        bodies = fetch(block, [*before, *self.clients, *(output.read for output in written)])
        earlier = [*map(verbatim, islice(bodies, len(before)))]
        due = self._due(block, role, islice(bodies, len(self.clients)), earlier)
        spans = (vector.span(block) for vector in self.state.written)
        kept = due.state[: len(self.state.written)]
        vectors = kept or [bytes(span.end - span.start) for span in spans]
        patched = [due.patch or due.model] if patch else []
        for output, wanted in zip(written, [due.model, *vectors, *patched], strict=True):
            found = _difference(output, block, verbatim(next(bodies)), wanted)
            if found is not None:
                return ComparedBlock(block, found)
        return ComparedBlock(block, None)

    def _due(
        self, block: Run, role: Role, values: Iterable[Values], earlier: Sequence[bytes]
    ) -> Block:
        if role is Role.QUANTIZED:
            named = zip(self.round_.participants, values, strict=True)
            base = next(iter(earlier), None)
            return Block(shared_bytes(self.round_, self.model.layout, block, named, base))
        if role is Role.FROZEN:
            deque(values, maxlen=0)  # skip them
            return Block(earlier[0] if earlier else bytes(block.end - block.start))
        compute = self._arithmetic(block.dtype, role)
        if self.uses_chunks:
            return in_chunks(compute, block, values, earlier)
        return compute(block, values, earlier)

    def _arithmetic(self, dtype: str, role: Role) -> Compute:
        expected = self.expected
        is_statistic = role is Role.STATISTIC
        if is_statistic and self.round_.manifest.secure is not None:
            return lambda block, values, _before: expected.absolute(block, values)
        is_fresh = [not participant.staleness for participant in self.round_.participants]
        if not all(is_fresh) and (is_statistic or not reference.is_float(dtype)):
            return partial(expected.of_fresh, is_fresh=is_fresh)
        return expected.statistic if is_statistic else expected.combined


def compare_copy(model: CheckedOutput, base: Read, block: Run, fetch: Fetch) -> ComparedBlock:
    """Find the first element that differs from the base, in a block that was copied from it."""
    wanted, actual = map(verbatim, fetch(block, [base, model.read]))
    return ComparedBlock(block, _difference(model, block, actual, wanted))


def _difference(
    output: Compared, block: Run, actual: bytes, wanted: bytes
) -> FirstDifference | None:
    at = reference.first_difference(actual, wanted)
    return None if at is None else output.difference(block, at, actual, wanted)


def in_chunks(
    compute: Compute, block: Run, clients: Iterable[Values], before: Sequence[bytes]
) -> Block:
    """Return what ``compute`` returns for the whole block. All clients are held in memory.

    Reads must be long to be cheap, but NumPy is about three times slower on arrays of that length
    than on chunks whose float64 temporaries stay in the processor's cache.
    """
    bodies = list(clients)
    width = DTYPES[block.dtype]
    count = (block.end - block.start) // width
    results = []
    for chunk in split_runs([block], CHUNK_ELEMENTS):
        low = (chunk.start - block.start) // width
        high = (chunk.end - block.start) // width
        values = (_values_between(body, count, low, high) for body in bodies)
        earlier = [_bytes_between(body, count, low, high) for body in before]
        results.append(compute(chunk, values, earlier))
    return _joined(results)


def _values_between(body: Values, count: int, low: int, high: int) -> Values:
    if isinstance(body, Decoded):
        return Decoded(body.values[low:high])
    return _bytes_between(body, count, low, high)


def _bytes_between(body: bytes, count: int, low: int, high: int) -> bytes:
    """Slice ``count`` elements of any width: a state vector's need not be the model's."""
    width = len(body) // count
    return body[low * width : high * width]


def _joined(chunks: Sequence[Block]) -> Block:
    model = b"".join(chunk.model for chunk in chunks)
    vectors = zip(*(chunk.state for chunk in chunks), strict=True)
    state = [b"".join(vector) for vector in vectors]
    patches = [chunk.patch for chunk in chunks if chunk.patch is not None]
    return Block(model, state, b"".join(patches) if patches else None)
