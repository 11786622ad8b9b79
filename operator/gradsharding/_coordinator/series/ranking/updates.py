"""Rank models by the means of the metrics in updates, which do not say what each site reported."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import Any, NamedTuple

from gradsharding._coordinator.series.ranking.value import Best, Losses, best_from, list_models
from gradsharding.api.series import MIN

MAX_DISPLACED = 8
"""Former best models that are kept because other clients reported on them.

Rounds that sample their clients never have the same ones, and retention must still free space.
"""

MAX_RUNNERS_UP = 8
"""Likewise for models that never led. They are counted apart, so that they evict no former best."""

_MAX_NAMED = 3


class _RunnerUp(NamedTuple):
    """The best value of a group of clients, and the last round in which that group reported."""

    best: Best
    last_round: int


class Reported(NamedTuple):
    """A mean of the metrics inside updates. ``reporters`` is a digest of the clients behind it."""

    best: Best
    weight: int
    reporters: str
    is_discarded: bool

    def state(self) -> dict[str, Any]:
        """Return what is needed to restore this, as JSON values."""
        return self._asdict() | {"best": asdict(self.best)}


def _reported_from(state: Mapping[str, Any] | None) -> Reported | None:
    if state is None:
        return None
    best = best_from(state["best"])
    return Reported(best, state["weight"], state["reporters"], state["is_discarded"])


def _name_runners_up(models: list[Best]) -> str:
    # With sampling they change in every round, and each new message is printed and causes an Event.
    if len(models) > _MAX_NAMED:
        return f"up to {MAX_RUNNERS_UP} more models"
    return list_models(sorted(models, key=lambda best: best.round))


class UpdateRanking:
    """The best mean in one direction. Of equal values, the earliest wins.

    Two values are comparable only if each has at least half the weight of the other. Otherwise
    the one with more weight wins, whichever came first.
    """

    def __init__(self, mode: str, max_groups: int) -> None:
        self._max_groups = max_groups
        self._sign = 1 if mode == MIN else -1
        self._leader: Reported | None = None
        self._outweighed: Best | None = None
        """A former best with a better value. Retention keeps it, since no value has beaten it."""
        self._underweight: Reported | None = None
        """The latest better value that lost for its weight."""
        self._displaced: dict[str, Best] = {}
        """The best value of each group of clients that lost to another group's, oldest first."""
        self._runners_up: dict[str, _RunnerUp] = {}
        """By group of clients, a value that never led, but lost only to other clients or for weight."""
        self._group_bests: dict[tuple[str, bool], Best] = {}
        """The best value since the leader's, by its clients and whether its weight is comparable."""
        self.unimproved = Losses()

    @property
    def best(self) -> Best | None:
        """The leading value."""
        return None if self._leader is None else self._leader.best

    @property
    def kept(self) -> list[Best]:
        """The leading value, and those that it has not clearly beaten."""
        return self.leaders + [runner_up.best for runner_up in self._runners_up.values()]

    @property
    def leaders(self) -> list[Best]:
        """The kept values of the clients that lead, or once did."""
        found = (self.best, self._outweighed, *self._displaced.values())
        return [best for best in found if best is not None]

    def state(self) -> dict[str, Any]:
        """Return what is needed to restore this, as JSON values."""
        return {
            "leader": self._leader and self._leader.state(),
            "outweighed": self._outweighed and asdict(self._outweighed),
            "underweight": self._underweight and self._underweight.state(),
            "displaced": [[group, asdict(best)] for group, best in self._displaced.items()],
            "runners_up": [
                [group, asdict(best), last_round]
                for group, (best, last_round) in self._runners_up.items()
            ],
            "groups": [[*group, asdict(best)] for group, best in self._group_bests.items()],
            "unimproved": asdict(self.unimproved),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a ``state``."""
        self._leader = _reported_from(state["leader"])
        self._outweighed = state["outweighed"] and best_from(state["outweighed"])
        self._underweight = _reported_from(state["underweight"])
        self._displaced = {group: best_from(best) for group, best in state["displaced"]}
        self._runners_up = {
            group: _RunnerUp(best_from(best), last_round)
            for group, best, last_round in state["runners_up"]
        }
        self._group_bests = {
            (group, is_comparable): best_from(best)
            for group, is_comparable, best in state["groups"]
        }
        self.unimproved = Losses(**state["unimproved"])

    def add(self, candidate: Reported) -> None:
        """Rank the value of the next round."""
        self._rank(candidate)
        self._note_runner_up(candidate)
        self._note_progress(candidate)
        if len(self._group_bests) > self._max_groups:
            oldest = list(self._group_bests)[1]  # the first is the leader's
            del self._group_bests[oldest]

    def _note_runner_up(self, candidate: Reported) -> None:
        """Keep each group's best model, because the leader's clients may merely have easier data."""
        leader = self._leader
        assert leader is not None
        group = candidate.reporters
        best = candidate.best
        last_round = best.round
        if (earlier := self._runners_up.pop(group, None)) is not None:
            last_round = max(last_round, earlier.last_round)
            if not self._beats(best, earlier.best):
                best = earlier.best
        rival = leader.best if group == leader.reporters else self._displaced.get(group)
        if rival is None or self._beats(best, rival):
            self._runners_up[group] = _RunnerUp(best, last_round)
        if len(self._runners_up) > MAX_RUNNERS_UP:
            oldest = min(self._runners_up, key=lambda group: self._runners_up[group].last_round)
            del self._runners_up[oldest]

    def _note_progress(self, candidate: Reported) -> None:
        """Compare a value with those of the same clients, or else with the leader's."""
        leader = self._leader
        assert leader is not None
        is_comparable = 2 * candidate.weight >= leader.weight
        group = (candidate.reporters, is_comparable)
        rival = self._group_bests.get(group)
        if candidate is leader:
            self._group_bests = {group: candidate.best}
            self.unimproved.clear()
        elif rival is not None and self._beats(candidate.best, rival):
            self._group_bests[group] = candidate.best
            self.unimproved.clear()
        elif not candidate.is_discarded:  # going back must let the series continue
            self._group_bests.setdefault(group, candidate.best)
            has_lost = is_comparable or rival is not None
            if has_lost and candidate.best.model != (rival or leader.best).model:
                self.unimproved.add(candidate.best.model)

    def _rank(self, candidate: Reported) -> None:
        rival = self._displaced.get(candidate.reporters)
        if rival is not None and self._beats(candidate.best, rival):
            self._displaced[candidate.reporters] = candidate.best
        leader = self._leader
        if leader is None:
            self._lead(candidate)
        elif self._beats(candidate.best, leader.best):
            if 2 * candidate.weight < leader.weight:
                self._underweight = candidate
                return
            self._underweight = None
            self._lead(candidate)
            if candidate.reporters != leader.reporters:
                self._displace(leader)
        elif candidate.weight > 2 * leader.weight:
            self._underweight = leader
            if self._outweighed is None or self._beats(leader.best, self._outweighed):
                self._outweighed = leader.best
            self._lead(candidate)

    def doubts(self, metric: str) -> Iterator[str]:
        """Explain why another model may be better than ``best``."""
        leader = self._leader
        if leader is None:
            return
        if (light := self._underweight) is not None:
            yield (
                f"round {light.best.round} is not the best: its {metric!r} of "
                f"{light.best.value:.6g} covers a weight of {light.weight}, less than half of the "
                f"{leader.weight} behind {leader.best.value:.6g} in round {leader.best.round}"
            )
        former = self._outweighed
        if former is not None and (light is None or light.best != former):
            yield (
                f"retention keeps {former.model}, whose better {metric!r} of {former.value:.6g} "
                "lost only to a value with more than twice its weight"
            )
        if self._displaced:
            yield (
                f"the best {metric!r}, in round {leader.best.round}, comes from other clients "
                "than the values that it displaced, so retention also keeps "
                f"{list_models(list(self._displaced.values()))}"
            )
        others = [best for best, _ in self._runners_up.values() if best.model != leader.best.model]
        if others:
            yield (
                f"retention spares {_name_runners_up(others)}, whose {metric!r} comes from other "
                "clients or fewer examples than the best value"
            )

    def _lead(self, candidate: Reported) -> None:
        self._leader = candidate
        if self._displaced.get(candidate.reporters) == candidate.best:
            del self._displaced[candidate.reporters]
        if self._outweighed is not None and self._beats(candidate.best, self._outweighed):
            self._outweighed = None

    def _displace(self, former: Reported) -> None:
        self._displaced.setdefault(former.reporters, former.best)
        if len(self._displaced) > MAX_DISPLACED:
            del self._displaced[next(iter(self._displaced))]

    def _beats(self, candidate: Best, other: Best) -> bool:
        return self._sign * candidate.value < self._sign * other.value
