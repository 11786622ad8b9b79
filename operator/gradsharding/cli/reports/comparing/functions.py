"""Show the functions of trials as settings, so that different ones are never averaged as seeds."""

from collections import defaultdict
from typing import NamedTuple

from gradsharding._shared.abbreviation import abbreviate
from gradsharding._tools.reports.settings import SettingsPeriod
from gradsharding._tools.trials.fingerprints.fingerprint import Fingerprint
from gradsharding._tools.trials.fingerprints.versions import read_versions
from gradsharding._tools.trials.folder import TrialFolder

_NAMED_PARTS = 2


class _Seeded(NamedTuple):
    """A function with the seed of its trial."""

    fingerprint: Fingerprint
    seed: object

    def differences(self, other: _Seeded) -> list[str]:
        """Leave out seeds, such as the variable of a loop over them that the function captures."""
        return [
            name
            for name in self.fingerprint.differences(other.fingerprint)
            if not all(trial.fingerprint.holds_seed(name, trial.seed) for trial in (self, other))
        ]


class FunctionNames:
    """Numbers the versions of each function within one comparison."""

    def __init__(self) -> None:
        self._known: dict[str, dict[str, _Seeded]] = defaultdict(dict)

    def add_to(
        self, settings: tuple[SettingsPeriod, ...], folder: TrialFolder, last_round: int
    ) -> tuple[SettingsPeriod, ...]:
        """Add settings such as ``function.train``. Raises UsageError if the record is damaged."""
        record = folder.read_record()
        seed = 0 if record is None else record.options.get("--seed") or 0
        periods = []
        for version in read_versions(folder):
            if version.from_round <= last_round:
                values = {
                    f"function.{role}": self._name(role, _Seeded(fingerprint, seed))
                    for role, fingerprint in version.functions.items()
                }
                periods.append(SettingsPeriod(version.from_round, values))
        return _merged(settings, periods)

    def _name(self, role: str, function: _Seeded) -> str:
        known = self._known[role]
        for name, other in known.items():
            if not function.differences(other):
                return name
        name = f"v{len(known) + 1}"
        if known:
            name += f" ({abbreviate(function.differences(known['v1']), _NAMED_PARTS)})"
        known[name] = function
        return name


def _merged(
    settings: tuple[SettingsPeriod, ...], functions: list[SettingsPeriod]
) -> tuple[SettingsPeriod, ...]:
    """Start a period wherever either has one. The settings start later if rounds were discarded."""
    first = settings[0].from_round
    starts = {max(first, period.from_round) for period in (*settings, *functions)}
    merged = []
    for start in sorted(starts):
        values: dict[str, object] = {}
        for periods in (settings, functions):
            begun = [period for period in periods if period.from_round <= start]
            if begun:
                values.update(begun[-1].values)
        merged.append(SettingsPeriod(start, values))
    return tuple(merged)
