"""Open the state vectors that a round read and wrote: the optimizer's, then a patch's residual."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.outputs.base_model import state_layout
from gradsharding._tools.verification.manifest import CommittedRound, UsedUpdate
from gradsharding._tools.verification.outputs import CheckedOutput
from gradsharding._tools.verification.reading import (
    Read,
    output_header,
    plain_reader,
    read_output_block,
)
from gradsharding_reducer.methods.base import RESIDUAL
from gradsharding_reducer.task import STATE_DTYPE, Run, StateIndex


class StateVectors(NamedTuple):
    """A round's state vectors. Both lists take blocks of the model."""

    before: Sequence[Read] = ()
    """The vectors of the previous round. Those missing at the end count as zeros."""
    written: Sequence[CheckedOutput] = ()

    def size(self, runs: Sequence[Run]) -> int:
        """Return the bytes that all vectors have for these runs of the model."""
        if not self.written:
            return 0
        spans = map(self.written[0].span, runs)
        count = len(self.before) + len(self.written)
        return count * sum(span.end - span.start for span in spans)


def state_of(round_: CommittedRound, layout: TensorLayout) -> StateVectors:
    """Open the optimizer's vectors, and the residual if the round must keep one.

    Raises RoundFailed as ``verify`` does.
    """
    output = round_.output
    optimizer = round_.method.vectors
    stored = round_.manifest.state
    names = [*optimizer, *([RESIDUAL] if _keeps_residual(round_, layout) else [])]
    if not names:
        return StateVectors()
    previous = round_.base_state().vectors
    round_.require(stored.keys() == set(names))
    round_.require(set(previous) in (set(), set(optimizer), set(names)))
    states = state_layout(layout)
    index = StateIndex(layout.runs)

    def span(block: Run) -> Run:
        return Run(STATE_DTYPE, index.at(block.start), index.at(block.end))

    def of_state(read: Read) -> Read:
        return lambda block: read(span(block))

    before = [
        of_state(plain_reader(output, UsedUpdate(*previous[name], 1), states))
        for name in names[: len(previous)]
    ]
    written = []
    for name in names:
        what = "patch's residual" if name == RESIDUAL else "optimizer state"
        info = round_.stat(stored[name].key, f"so the {what} cannot be verified")
        header = output_header(round_, info)
        read = of_state(partial(read_output_block, output, info, header.data_start))
        written.append(CheckedOutput(name, states, read, span))
    return StateVectors(before, written)


def _keeps_residual(round_: CommittedRound, layout: TensorLayout) -> bool:
    if round_.manifest.patch_encoding == "int1":
        return any(tensor.dtype in ("F16", "BF16") for tensor in layout.combined)
    return round_.manifest.patch is not None
