"""Read the frozen evaluations of a series in the order of its models.

The order of freezing depends on the sites. Reading in the order of the models gives every process
the same best model.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from gradsharding._shared.documents.evaluation import (
    ModelEvaluations,
    read_record,
    record_key,
    with_arrivals,
)
from gradsharding._shared.store import Bucket
from gradsharding.api.series import SeriesSpec


def publishes_evaluations(series: SeriesSpec) -> bool:
    """Return whether the series records evaluations. Noise does not protect them."""
    if series.evaluation is None:
        return False
    return series.round(series.first_round, None).publishes_metrics


def with_current_members(series: SeriesSpec, opened: ModelEvaluations) -> ModelEvaluations:
    """Apply the spec's members and their roles to an open record."""
    members = series.scorers_among(opened.members)
    evaluators = series.evaluators
    unranked = [name for name in members if name not in evaluators] if evaluators else []
    return replace(opened, members=members, unranked=tuple(unranked))


def with_valid_weights(series: SeriesSpec, found: ModelEvaluations) -> ModelEvaluations:
    """Apply the limit of updates, without which one site could outweigh all others."""
    limit = series.round(series.first_round, None).updates.max_num_examples
    heavy = {name for name, site in found.sites.items() if (site.num_examples or 0) > limit}
    problem = f"num_examples exceeds spec.template.updates.maxNumExamples, {limit}"
    sites = {name: site for name, site in found.sites.items() if name not in heavy}
    return replace(found, sites=sites, invalid={**found.invalid, **dict.fromkeys(heavy, problem)})


def with_late_scores(
    series: SeriesSpec, home: Bucket, frozen: ModelEvaluations
) -> ModelEvaluations:
    """Add the scores that came after the freezing, if the series has no rounds. Raises StoreError.

    Such a series has no ranking that they could change, and scores are its only result.
    """
    unscored = tuple(name for name in frozen.members if name not in frozen.sites)
    if series.rounds or series.pointer is None or not unscored:
        return frozen
    late = with_arrivals(home, series.pointer.key, replace(frozen, members=unscored), {})
    late = with_valid_weights(series, late)
    return replace(frozen, sites={**frozen.sites, **late.sites}, invalid=late.invalid)


def has_initial_scores(series: SeriesSpec, home: Bucket) -> bool:
    """Check whether any member has scored the initial model. Raises StoreError."""
    assert series.pointer is not None
    found = read_record(home, series.pointer.key, series.first_round - 1)
    return found is not None and bool(with_late_scores(series, home, found).metric_names)


class FrozenEvaluations:
    """Yields each record once, for the ranking. ``home`` is the pointer's bucket. Not thread-safe."""

    def __init__(self, series: SeriesSpec, output: Bucket, home: Bucket | None) -> None:
        self._series = series
        self._output = output
        self._home = home if publishes_evaluations(series) else None
        self._next = series.first_round - (series.initial_model is not None)
        self._damaged: dict[str, str] = {}
        """The ETag of each record that was passed over because it cannot be parsed, by key."""

    def state(self) -> dict[str, Any]:
        """Return what ``restore`` needs, as JSON values."""
        return {"next": self._next, "damaged": dict(self._damaged)}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue where another reader stopped."""
        self._next = int(state["next"])
        self._damaged = dict(state["damaged"])

    def read(self, number: int) -> ModelEvaluations | None:
        """Return one model's record if it counts, out of order. Raises StoreError."""
        if self._home is None or self._series.restarts.drops(number):
            return None
        assert self._series.pointer is not None
        found = read_record(self._home, self._series.pointer.key, number)
        if found is None or found.frozen is None or not self._is_current(found):
            return None
        return found.ranked()

    @property
    def damage(self) -> list[str]:
        """A message for each record that was passed over because it cannot be parsed."""
        if self._home is None:
            return []
        return [
            f"{self._home.name}/{key} is not a valid record of evaluations. Restore it, or delete "
            "it to leave its model unranked"
            for key in self._damaged
        ]

    def is_repaired(self) -> bool:
        """Check whether a damaged record was replaced or deleted. Raises StoreError."""
        return any(self._etag(key) != etag for key, etag in self._damaged.items())

    @property
    def first_pending(self) -> int | None:
        """The first model that may still be ranked, or None in a series without evaluations."""
        return None if self._home is None else self._next

    def read_to(self, last: int, stop: float = math.inf) -> Iterator[ModelEvaluations]:
        """Continue up to the newest model ``last``, or to the first open record.

        The models from ``stop`` on are left for another call. Raises StoreError.
        """
        while self._home is not None and self._next <= last and self._next < stop:
            if self._series.restarts.drops(self._next):
                self._next += 1
                continue
            assert self._series.pointer is not None
            found = read_record(self._home, self._series.pointer.key, self._next)
            if found is not None and found.frozen is None and self._next == last:
                return  # whether or not it is current, which would take a request to find out
            if found is not None and self._is_current(found):
                if found.frozen is None:
                    return
                yield found.ranked()
            elif self._next == last:
                return  # it is about to be opened; an earlier model is never offered again
            elif found is None:
                self._note_damage(self._series.pointer.key)
            self._next += 1

    def _note_damage(self, pointer_key: str) -> None:
        """Remember the next record if it exists. A model that was never offered has none."""
        key = record_key(pointer_key, self._next)
        etag = self._etag(key)
        if etag is not None:
            self._damaged[key] = etag

    def _etag(self, key: str) -> str | None:
        info = None if self._home is None else self._home.stat(key)
        return None if info is None else info.etag

    def _is_current(self, found: ModelEvaluations) -> bool:
        """Reject a record from another series with this pointer, or from a round that ran again."""
        series = self._series
        is_initial = found.number < self._series.first_round
        key = series.initial_model if is_initial else series.output_key(found.number)
        if found.model.key != key:
            return False
        info = self._output.stat(found.model.key)
        return info is None or info.etag == found.model.etag  # retention may have deleted it
