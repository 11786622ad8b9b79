"""Describe what the user asked ``gradsharding simulate`` to run."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from gradsharding.api.series import SeriesSpec
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.trials.assignments import spell_assignments
from gradsharding_reducer.methods import METHODS

BUCKET = "simulation"
PREFIX = "trial/"
NO_DEADLINE = 365 * 24 * 3600
"""The longest ``deadlineSeconds`` that a series accepts. A trial has it without ``--deadline``."""

OptionValue = str | int | bool | list[str] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """The validated options. It has either ``trainer`` or ``script``, and commands are as typed.

    Attributes:
        series: The settings of a new series, without its keys and its store's address.
        sets_rounds: Whether ``series.rounds`` was given, and is not the default.
    """

    model: Path
    series: SeriesTemplate
    sets_rounds: bool
    is_secure: bool
    trainer: str | None
    script: str | None
    evaluator: str | None
    num_examples: int | None
    max_trainers: int | None

    @property
    def sites(self) -> tuple[str, ...]:
        """The names of the sites, in the order of their indexes."""
        return self.series.members or ()

    @property
    def series_options(self) -> dict[str, OptionValue]:
        """The options of ``init`` that a command must repeat to resume, apart from its sites."""
        series = self.series
        deadline = None if series.deadline_seconds == NO_DEADLINE else series.deadline_seconds
        return {
            "--secure": self.is_secure,
            "--min-clients": series.min_clients,
            "--method": series.method,
            "--parameter": spell_assignments(series.parameters) or None,
            "--setting": spell_assignments(series.trainer_settings) or None,
            "--compression": series.compression,
            "--exclude": list(series.exclude),
            "--best": series.best_metric,
            "--best-mode": series.best_mode,
            "--deadline": deadline,
            "--name": series.name,
        }

    def site_variables(self, site: str) -> dict[str, str]:
        """Return the variables by which a site's programs choose their data."""
        return {
            "GRADSHARDING_SITE": site,
            "GRADSHARDING_SITE_INDEX": str(self.sites.index(site)),
            "GRADSHARDING_SITE_COUNT": str(len(self.sites)),
        }


def assignments_in(series: SeriesSpec) -> dict[str, list[str]]:
    """Spell what a series file says now as the arguments of ``--parameter`` and ``--setting``."""
    aggregation = series.template.get("aggregation") or {}
    method = METHODS[series.round(series.first_round, None).aggregation.method]
    names = [parameter.name for parameter in method.parameters]
    parameters = {name: aggregation[name] for name in names if name in aggregation}
    return {
        "--parameter": spell_assignments(parameters),
        "--setting": spell_assignments(series.trainer_settings or {}),
    }


def option_arguments(options: Mapping[str, OptionValue]) -> list[str]:
    """Spell options as on a command line. Those that are not set are left out."""
    arguments = []
    for option, value in options.items():
        if value is True:
            arguments.append(option)
        elif isinstance(value, list):
            for item in value:
                arguments += [option, item]
        elif value is not None and value is not False:
            arguments += [option, str(value)]
    return arguments
