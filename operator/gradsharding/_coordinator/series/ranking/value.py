"""A ranked value, and what both rankings do with such values."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from gradsharding._coordinator.planning.inputs.metrics import MemberCoverage, format_coverage
from gradsharding._shared.text import format_score


@dataclass(frozen=True, slots=True)
class Best:
    """The best ``value``, the ``round`` that reported it, and the key of the ``model`` it describes.

    ``member_coverage`` counts the members behind the value, and is None without members. An
    ``evaluated`` value comes from evaluations. Its ``round`` is the one after the model's too, which
    for the final model is beyond the last.
    """

    round: int
    value: float
    model: str
    member_coverage: MemberCoverage | None = None
    evaluated: bool = False

    @property
    def source(self) -> str:
        """The origin of the value, for display."""
        return "in the members' evaluation" if self.evaluated else f"in round {self.round}"

    def describe(self, metric: str) -> str:
        """Format the value for display, such as ``loss 0.31 (2 of 3 members)``."""
        return f"{metric} {format_score(self.value)}{format_coverage(self.member_coverage)}"

    def to_json(self, coverage_key: str = "member_coverage") -> dict[str, Any]:
        """Serialize for ``--json``, or with the key ``memberCoverage`` for ``status.best``."""
        coverage = {coverage_key: asdict(self.member_coverage)} if self.member_coverage else {}
        return {"round": self.round, "value": self.value, "model": self.model, **coverage}


def best_from(state: Mapping[str, Any]) -> Best:
    """Reverse ``asdict``."""
    counts = state["member_coverage"]
    coverage = None if counts is None else MemberCoverage(**counts)
    return Best(state["round"], state["value"], state["model"], coverage, state["evaluated"])


@dataclass(slots=True)
class Losses:
    """Counts the models that have lost a comparison since the last improvement."""

    count: int = 0
    latest: str | None = None

    def add(self, model: str) -> None:
        """Count a model that has lost."""
        if model != self.latest:  # consecutive rounds may have started from the same model
            self.count += 1
        self.latest = model

    def clear(self) -> None:
        """Start again after an improvement."""
        self.count = 0
        self.latest = None


def list_models(models: list[Best]) -> str:
    """Name the latest few models, so that a warning fits in a status."""
    latest = ", ".join(best.model for best in models[-3:])
    return latest if len(models) <= 3 else f"{len(models)} models, the latest being {latest}"
