"""Hash the parts of completed outputs that no record describes any more.

A shard's invocations share a record key, so a late one that did less can replace the record from
which the outputs were completed. No reducer can run again then, because the uploads are gone.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import replace

from gradsharding._coordinator.planning.outputs.output_plan import OutputPlan
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.rules.context import Context
from gradsharding._coordinator.rounds.state.output import read_output
from gradsharding._coordinator.rounds.state.progress import Progress
from gradsharding._shared.store import ObjectInfo
from gradsharding.errors import ObjectGone, RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import PartResult

RANGE_BYTES = 8 << 20

BYTES_PER_RECONCILIATION = 256 << 20
"""No further part is started beyond this, so that a large shard does not hold up the runner."""


class LostDigests:
    """The parts that this process has hashed so far."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._hashed: dict[str, list[PartResult]] = {}
        """By the digest of their plan."""

    def added_to(self, plan: Plan, state: Progress) -> Progress:
        """Return ``state`` with the hashed parts. It is complete once no output lacks any."""
        outputs = [dict(parts) for parts in (state.reported, *state.state)]
        for part in self._hashed.get(plan.digest, ()):
            outputs[part.output].setdefault(part.number, part)
        is_complete = all(len(parts) == len(plan.parts) for parts in outputs)
        missing = {} if is_complete else state.missing
        return replace(state, reported=outputs[0], state=tuple(outputs[1:]), missing=missing)

    def read_more(self, plan: Plan, state: Progress) -> None:
        """Hash some of the parts that ``state`` lacks. Raises RoundFailed if an output is lost."""
        hashed = self._hashed.setdefault(plan.digest, [])
        bytes_read = 0
        try:
            for output in plan.outputs:
                for part in self._hash_missing(plan, output, state):
                    hashed.append(part)
                    bytes_read += part.bytes
                    if bytes_read >= BYTES_PER_RECONCILIATION:
                        return
        except ObjectGone:
            return  # the next reconciliation finds out what has become of it

    def _hash_missing(
        self, plan: Plan, output: OutputPlan, state: Progress
    ) -> Iterator[PartResult]:
        known = (state.reported, *state.state)[output.number]
        if all(part.number in known for part in output.parts):
            return
        info = self._find(plan, output)
        if info is None:
            return
        start = 0
        for part, size in zip(output.parts, output.sizes, strict=True):
            if part.number not in known:
                sha256 = self._sha256(info, start, start + size)
                yield PartResult(output.number, part.number, size, etag=None, sha256=sha256)
            start += size

    def _find(self, plan: Plan, output: OutputPlan) -> ObjectInfo | None:
        """Return the object that the plan wrote, or None if the round has ended meanwhile."""
        bucket = self._context.output
        found = read_output(bucket, output.key)
        tag = (plan.round, plan.revision, plan.digest)
        if found is not None and found.plan == tag and found.info.size == sum(output.sizes):
            return found.info
        # Another runner may have committed the round, and pruned its outputs since.
        if bucket.stat(self._context.keys.plan(plan.revision)) is None:
            return None
        raise RoundFailed(
            Reason.OUTPUT_EXISTS,
            f"{bucket.name}/{output.key} was deleted or overwritten before the round could record "
            f"its checksums: delete {plan.output_key} and the round's other outputs, and run the "
            "round again",
        )

    def _sha256(self, info: ObjectInfo, start: int, end: int) -> str:
        digest = hashlib.sha256()
        for offset in range(start, end, RANGE_BYTES):
            length = min(RANGE_BYTES, end - offset)
            digest.update(self._context.output.read(info.key, offset, length, info.etag))
        return digest.hexdigest()
