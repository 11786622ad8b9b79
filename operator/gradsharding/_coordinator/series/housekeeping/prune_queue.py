"""Remember which expired rounds are left to prune, and prune them in batches."""

import logging
from collections.abc import Callable, Mapping
from typing import Any

from gradsharding._coordinator.series.housekeeping.retention import KeptModels, Pruner
from gradsharding._coordinator.series.summary import from_spans, to_spans
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, ResourceError, StoreError, StoreUnreachable
from gradsharding.errors.reason import WarningCode

_log = logging.getLogger("gradsharding.series")


RECHECK_AFTER = (1, 4, 16, 64)
"""A pruned round's prefix is listed again after this many rounds, to find late updates."""


class PruneQueue:
    """The progress of retention. Methods may raise StoreUnreachable and RankingInDoubt."""

    def __init__(
        self, series: SeriesSpec, pruner: Pruner, confirms_loss: Callable[[int], bool], batch: int
    ) -> None:
        self._series = series
        self._pruner = pruner
        self._confirms_loss = confirms_loss
        self._batch = batch
        self._next_unexpired = series.first_round
        self._is_confirmed = True
        """False while only a summary says that the queued rounds have expired."""
        self._is_swept = False
        """Whether every pruned round was queued for a last check after the series ended."""
        self._kept_models = KeptModels()
        self._to_prune: set[int] = set()
        self._to_recheck: set[int] = set()
        self._with_model: set[int] = set()
        """The pruned rounds whose model was kept."""
        self._failed: dict[int, str] = {}
        """The error of each round that could not be pruned, least recently tried first."""

    @property
    def has_work(self) -> bool:
        """Whether ``prune`` would do anything."""
        return self._is_confirmed and bool(self._to_prune or self._to_recheck)

    def state(self) -> dict[str, Any]:
        """Return what ``restore`` needs, as JSON values."""
        kept = self._kept_models
        return {
            "next": self._next_unexpired,
            "is_swept": self._is_swept,
            "kept": kept._asdict() | {"keys": sorted(kept.keys), "unscored": sorted(kept.unscored)},
            "to_prune": to_spans(self._to_prune.union(self._failed)),
            "to_recheck": to_spans(self._to_recheck),
            "with_model": to_spans(self._with_model),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a ``state``. Nothing is pruned before the next ``expire``."""
        self._is_confirmed = False
        expired = range(self._series.first_round, min(state["next"], self._series.last_round))
        kept = state["kept"]
        self._kept_models = KeptModels(
            keys=frozenset(kept["keys"]),
            former=kept["former"],
            every=kept["every"],
            unscored=frozenset(kept.get("unscored", ())),
        )
        self._to_prune = from_spans(state["to_prune"], expired)
        self._to_recheck = from_spans(state["to_recheck"], expired)
        self._with_model = from_spans(state["with_model"], expired)
        self._is_swept = state["is_swept"]
        self._next_unexpired = expired.start + len(expired)

    def keep(self, kept: KeptModels) -> None:
        """Set the models that outlive their rounds, and queue those that may no longer do so."""
        if kept != self._kept_models:
            self._to_prune |= self._with_model
        self._kept_models = kept

    def expire(self, end: int, has_ended: bool) -> None:
        """Queue the rounds before ``end``, and retry those that failed."""
        for number in range(end, self._next_unexpired):  # more rounds are kept than before
            self._to_prune.discard(number)
            self._to_recheck.discard(number)
            self._with_model.discard(number)
            self._failed.pop(number, None)
        pruned = range(self._series.first_round, min(end, self._next_unexpired))
        expired = range(self._next_unexpired, end)
        if has_ended:
            self._to_recheck.update(pruned[-self._batch :] if self._is_swept else pruned)
        else:
            late = (number - age for number in expired for age in RECHECK_AFTER)
            self._to_recheck.update(filter(pruned.__contains__, late))
        self._to_prune.update(expired)
        self._next_unexpired = end
        self._is_swept = has_ended
        self._is_confirmed = True
        # The others follow only if one succeeds, so that requests per round stay constant.
        if self._failed and self._try(next(iter(self._failed))):
            self._to_prune.update(self._failed)

    def prune(self) -> None:
        """Prune one batch, newest first."""
        if not self.has_work:
            return
        for number in sorted(self._to_prune, reverse=True)[: self._batch]:
            self._try(number)
            self._to_prune.discard(number)
        for number in sorted(self._to_recheck, reverse=True)[: self._batch]:
            if number not in self._failed:
                self._try(number, only_if_late=True)
            self._to_recheck.discard(number)

    def _try(self, number: int, only_if_late: bool = False) -> bool:
        """Prune a round, and return whether that succeeded. Raises StoreUnreachable."""
        try:
            if only_if_late and not self._pruner.has_updates(number):
                return True
            is_kept = self._pruner.prune(number, self._kept_models, self._confirms_loss)
        except StoreUnreachable:
            raise
        except (StoreError, ResourceError) as error:
            if self._failed.pop(number, None) != str(error):
                _log.info("series %s: cannot prune round %d: %s", self._series.name, number, error)
            self._failed[number] = str(error)
            return False
        self._failed.pop(number, None)
        if is_kept:
            self._with_model.add(number)
        else:
            self._with_model.discard(number)
        return True

    def warnings(self, outlook: str) -> list[ModelWarning]:
        """Name the first round that could not be pruned. ``outlook`` says what happens next."""
        if not self._failed:
            return []
        number = min(self._failed)
        message = f"retention cannot prune round {number}, {outlook}: {self._failed[number]}"
        return [ModelWarning(WarningCode.UPKEEP_FAILED, message)]
