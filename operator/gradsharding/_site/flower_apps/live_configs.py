"""Have a strategy configure each round of a trial again, now that it has seen the earlier results.

The sites get the configs that were recorded before the first round. The second call keeps the
strategy's own state in step, and reveals a config that reacts to results.
"""

import random
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress

import numpy as np

from gradsharding._site.flower_apps.instructions import EVALUATE, TRAIN, Instructions
from gradsharding._site.flower_apps.project import Config, spell_config
from gradsharding._site.flower_apps.server import Leave
from gradsharding._site.flower_apps.strategies import StrategyRun, asking_strategy
from gradsharding.errors import GradsShardingError

_KINDS = (TRAIN, EVALUATE)
_EARLIEST_TIME = 10**9
"""The Unix time of a day in 2001."""


class LiveConfigs:
    """Reports the first config that differs, except in the ``overridden`` names and in times."""

    def __init__(
        self,
        run: StrategyRun,
        recorded: Instructions,
        overridden: Iterable[str],
        report: Callable[[str, str], None],
    ) -> None:
        self._run = run
        self._recorded = recorded
        self._report = report
        self._ignored = set(overridden)
        self._calls = 0
        self._compared: set[str] = set()
        # A value that differs before there is any result, such as a random seed, is no reaction.
        run.rewind()
        with suppress(GradsShardingError, Leave):
            for kind in _KINDS:
                for config in self._ask(kind, 1)[:1]:
                    self._ignored |= _different_names(config, recorded.config(kind, 1) or {})
            self._compared = set(_KINDS)
        run.rewind()

    def configure(self, kind: str, number: int, *, compares: bool = True) -> None:
        """Make this call, after any earlier ones that a resumed trial has missed."""
        last = (number - 1) * len(_KINDS) + _KINDS.index(kind)
        for call in range(self._calls, last + 1):
            earlier_rounds, index = divmod(call, len(_KINDS))
            difference = self._difference(_KINDS[index], earlier_rounds + 1)
            self._calls += 1
            if difference and call == last and compares and kind in self._compared:
                self._compared.remove(kind)
                self._report(
                    kind,
                    f"the app's {kind} config for round {number} {difference}. The sites get the "
                    "configs that were recorded before round 1, so the results would differ from "
                    "Flower's. Use a schedule by round, or set the values that differ in "
                    "spec.trainerSettings of the trial's series.yaml",
                )

    def _difference(self, kind: str, number: int) -> str | None:
        recorded = self._recorded.config(kind, number)
        try:
            sent = self._ask(kind, number)
        except Leave:
            return "now needs messages that only Flower's server can send"
        except GradsShardingError as error:
            return f"now raises {error.__cause__!r}" if error.__cause__ else f"now fails ({error})"
        if recorded is None:
            return "now goes to some sites, instead of none" if sent else None
        for config in sent:
            different = _different_names(config, recorded) - self._ignored
            if names := {name for name in different if not _may_be_time(config.get(name))}:
                return f"now has {_spell(config, names)} instead of {_spell(recorded, names)}"
        return None if sent else "now goes to no site"

    def _ask(self, kind: str, number: int) -> list[Config]:
        with ExitStack() as stack, asking_strategy():
            # The strategy's sample is not used, and must not change what evaluate_fn draws.
            stack.callback(random.setstate, random.getstate())
            stack.callback(np.random.set_state, np.random.get_state())
            return self._run.configs(kind, number)


def _different_names(first: Config, second: Config) -> set[str]:
    return {name for name in first | second if first.get(name) != second.get(name)}


def _may_be_time(value: object) -> bool:
    """A time in whole seconds or as text may not have changed yet when round 1 is compared."""
    if isinstance(value, str):
        return any(map(str.isdigit, value))
    return isinstance(value, int | float) and value > _EARLIEST_TIME


def _spell(config: Config, names: set[str]) -> str:
    return spell_config({name: config.get(name) for name in names})
