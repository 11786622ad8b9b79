"""Group the runs that differ only in their seed, and find their mean and range."""

from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from statistics import mean
from typing import NamedTuple

from gradsharding.cli.reports.comparing.runs import Metric, Run, differing_settings, metrics_of

SEEDS = ("seed", "sampling.seed", "trainerSettings.seed")


class Spread(NamedTuple):
    """A metric in one round, across the runs of a group."""

    mean: float
    low: float
    high: float

    def describe_range(self) -> str:
        """Format the range, such as ``0.81 to 0.84``."""
        return f"{self.low:.5g} to {self.high:.5g}"


@dataclass(frozen=True, slots=True)
class Group:
    """The runs of one experiment, which share a curve."""

    runs: tuple[Run, ...]

    @property
    def is_repeated(self) -> bool:
        """Whether the experiment ran with several seeds."""
        return len(self.runs) > 1

    @property
    def name(self) -> str:
        """The name of the only run, or a pattern such as ``adam-*``."""
        names = [run.name for run in self.runs]
        if not self.is_repeated:
            return names[0]
        prefix = names[0]
        while not all(name.startswith(prefix) for name in names):
            prefix = prefix[:-1]
        return f"{prefix}*" if prefix else ", ".join(names)

    def curve(self, metric: Metric) -> dict[int, Spread]:
        """Cover the rounds that all runs have, because a mean would jump where one of them ends."""
        curves = [run.curve(metric) for run in self.runs]
        spreads = {}
        for number in curves[0]:
            if all(number in curve for curve in curves):
                values = [curve[number] for curve in curves]
                spreads[number] = Spread(mean(values), min(values), max(values))
        return spreads


def group_by_seed(runs: Sequence[Run]) -> list[Group]:
    """Put each run into one group, and keep their order."""
    others = [name for name in differing_settings(runs) if name not in SEEDS]
    experiments: dict[Hashable, list[Run]] = defaultdict(list)
    for run in runs:
        # A run without a metric, such as one that failed at once, must not hide the others' curve.
        metrics = frozenset(metrics_of([run]))
        experiments[_histories(run, others), metrics].append(run)
    groups = []
    for alike in experiments.values():
        group = Group(tuple(alike))
        if _can_average(group):
            groups.append(group)
        else:
            groups += [Group((run,)) for run in alike]
    names = [run.name for run in runs]
    return sorted(groups, key=lambda group: names.index(group.runs[0].name))


def _can_average(group: Group) -> bool:
    seeds = {_histories(run, SEEDS) for run in group.runs}
    # Runs with the same seed differ in something that is not on record, such as their trainer.
    if len(seeds) < len(group.runs):
        return False
    return all(group.curve(metric) for metric in metrics_of(group.runs))


def _histories(run: Run, settings: Sequence[str]) -> Hashable:
    return tuple(run.history(name) for name in settings)
