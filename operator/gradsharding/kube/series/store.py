"""The open buckets of a series, and the blocking store operations of its reconciler."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from gradsharding.api.series import SKIP
from gradsharding.errors import ResourceError
from gradsharding.rounds.output import read_output
from gradsharding.rounds.results import succeeded_document
from gradsharding.series.outcomes import RoundOutcomes
from gradsharding.series.pointer_writer import PointerWriter
from gradsharding.series.starts import InitialModelCheck, start_round
from gradsharding.series.upkeep import Standing, Upkeep

if TYPE_CHECKING:
    from gradsharding.api.series import SeriesSpec
    from gradsharding.api.spec import RoundSpec
    from gradsharding.series.progress import SeriesProgress
    from gradsharding.store import Bucket


class SeriesStore:
    """The buckets for one version of a series' spec, and its last observed progress."""

    def __init__(
        self, spec: SeriesSpec, ca: str, updates: Bucket, output: Bucket, pointer: Bucket | None
    ) -> None:
        self.spec, self.ca, self.output = spec, ca, output
        self.pointer_writer = PointerWriter(spec, output, pointer)
        self.outcomes = RoundOutcomes(spec, output)
        self.now: SeriesProgress | None = None
        self.standing: Standing | None = None
        self._upkeep = Upkeep(spec, updates, output)
        self._initial_model = InitialModelCheck(spec, output)

    def start_round(self) -> RoundSpec:
        """Check that the current round's output keys are free, record it, and return its spec.

        When failed rounds are skipped, objects that no round wrote are ignored here. Raises
        ResourceError and StoreError.
        """
        assert self.now is not None
        number = self.now.current
        assert number is not None
        round_ = self.spec.round(number, None)
        states = round_.state_keys(round_.output.state_prefix or "")
        for key in filter(None, (round_.output.key, round_.output.patch_key, *states.values())):
            existing = read_output(self.output, key)
            if existing and (existing.plan or self.spec.on_round_failure != SKIP):
                raise ResourceError(
                    f"{round_.output.bucket}/{key} already exists, but round {number} has no "
                    "manifest. Finish the round where it was started (for example with the CLI), "
                    "or remove its objects",
                )
        return start_round(self.spec, self.output, self.now, resume=False)

    def keep_up(self) -> None:
        """Update ``standing`` and apply retention. Store errors become warnings."""
        assert self.now is not None
        standing = self._upkeep.after(self.now)
        warnings = (*standing.warnings, *self._initial_model.after(self.now))
        self.standing = replace(standing, warnings=warnings)

    def reset_if_manifest_deleted(self) -> None:
        """Forget the progress if its last round's manifest was deleted. Raises StoreError."""
        last = None if self.now is None else self.now.last_successful_round
        if last is not None and succeeded_document(self.output, self.spec.output_key(last)) is None:
            self.now = None
