"""Divide a model into the blocks that a verification compares: all of them, or a sample."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from random import Random

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._tools.verification import quantized
from gradsharding._tools.verification.patch import Patch
from gradsharding._tools.verification.reading import split_runs
from gradsharding._tools.verification.roles import Role, Roles
from gradsharding._tools.verification.sampling import bytes_of, choose
from gradsharding_reducer.task import Run


@dataclass(frozen=True, slots=True)
class Scope:
    """The runs to compare, in the model's order.

    Attributes:
        copied: The runs that were copied from the base.
        aggregated: The other runs, with the role of each.
        step: The elements in a block of an aggregated run.
    """

    copied: Sequence[Run]
    aggregated: Sequence[tuple[Run, Role]]
    step: int

    @classmethod
    def whole(cls, layout: TensorLayout, roles: Roles, patch: Patch | None, step: int) -> Scope:
        """Cover the whole model, with blocks that a patch can read."""
        if patch is None:
            return cls(layout.copied_runs, roles.runs, step)
        borders = sorted(patch.borders)
        runs = [(piece, role) for run, role in roles.runs for piece in _split(run, borders)]
        return cls(layout.copied_runs, runs, step + -step % quantized.BLOCK)

    @property
    def size(self) -> int:
        """The model's bytes in this scope."""
        return bytes_of(self.copied) + bytes_of(self.aggregated_runs)

    @property
    def aggregated_runs(self) -> list[Run]:
        """The aggregated runs without their roles."""
        return [run for run, _ in self.aggregated]

    def blocks(self, elements: int | None = None) -> Iterator[tuple[Run, Role]]:
        """Split the aggregated runs into blocks, by default of ``step`` elements."""
        for run, role in self.aggregated:
            for block in split_runs([run], elements or self.step):
                yield block, role

    def sampled(self, percent: float, part_elements: int, random: Random) -> Scope:
        """Keep random parts of about ``part_elements``, each of which consists of whole blocks.

        Both kinds of runs are sampled separately. Otherwise a large copied base would crowd out
        the few tensors that were trained.
        """
        copied = list(split_runs(self.copied, part_elements))
        blocks_per_part = max(1, part_elements // self.step)
        roles = dict(self.blocks(blocks_per_part * self.step))
        chosen = choose(copied, percent, random) | choose(list(roles), percent, random)
        return replace(
            self,
            copied=[part for part in copied if part in chosen],
            aggregated=[(part, role) for part, role in roles.items() if part in chosen],
        )


def _split(run: Run, borders: Sequence[int]) -> list[Run]:
    """Split a run at those of the sorted offsets that lie inside it."""
    inside = borders[bisect_right(borders, run.start) : bisect_left(borders, run.end)]
    return [Run(run.dtype, *ends) for ends in pairwise([run.start, *inside, run.end])]
