"""Calculate what a round of a large BF16 model takes of a site, for the guide to large models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from gradsharding._site.needs import SeriesKind, SiteNeeds, site_needs

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

PARAMETERS = {"7B": 7 * 10**9, "70B": 70 * 10**9}
KINDS = {
    "plain": SeriesKind(),
    "Int8": SeriesKind(compression="Int8"),
    "Int1": SeriesKind(compression="Int1"),
    "secure": SeriesKind(is_secure=True),
}
_BF16_BYTES = 2


class Row(NamedTuple):
    """One model in one kind of series."""

    model: str
    series: str
    needs: SiteNeeds

    def transfer_seconds(self, bits_per_second: float) -> float:
        """Return the time of one download and one upload, which do not overlap."""
        return 8 * (self.needs.download + self.needs.upload) / bits_per_second


def by_part(runs: Sequence[Mapping[str, Any]]) -> dict[str, Mapping[str, Any]]:
    """Index the runs of a suite that stores each part separately."""
    return {run["options"]["part"]: run for run in runs}


def rows() -> list[Row]:
    """Return a row for each model and kind of series."""
    table = []
    for model, parameters in PARAMETERS.items():
        size = _BF16_BYTES * parameters
        for series, kind in KINDS.items():
            needs = site_needs(size, [("weight", "BF16", (parameters,))], kind)
            table.append(Row(model, series, needs))
    return table
