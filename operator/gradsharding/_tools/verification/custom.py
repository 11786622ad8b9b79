"""Call a user's function as its round did, with arguments that are derived here again.

Only the loader and the width of a call come from the reducer: ``@`` rounds differently at others.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from gradsharding._tools.custom_methods.method_file import Reference, file_for, running_user_code
from gradsharding._tools.verification.manifest import CommittedRound, UsedUpdate
from gradsharding._tools.verification.reading import update_metadata
from gradsharding.errors import ResourceError
from gradsharding.formats.metadata.metrics import marked_metrics
from gradsharding_reducer.custom import loading
from gradsharding_reducer.custom.declaration import CustomFunction, MethodError, MethodUnavailable
from gradsharding_reducer.tiles import call_elements

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from gradsharding._shared.store import Bucket

    Doubles = NDArray[np.float64]


def function_of(
    round_: CommittedRound, reference: Reference | None, argument: str
) -> loading.Function | None:
    """Load the file that the user passed, if it is the round's. Raises ResourceError."""
    declared = round_.custom
    path = file_for(declared, reference, argument)
    if declared is None or path is None:
        return None
    with running_user_code():
        source = loading.read_source(path)  # an unreadable file gets a message of its own
        loading.check_line_ends(declared, path, source)
        try:
            return loading.load(declared, path)
        except MethodUnavailable:
            raise ResourceError(
                f"{path} is not the file that the round ran: pass the version of {declared.file} "
                f"whose SHA-256 is {declared.sha256} as {argument}"
            ) from None


@dataclass(frozen=True, slots=True)
class CustomStep:
    """A function, and those of its arguments that are the same for all columns."""

    declared: CustomFunction
    function: loading.Function
    weights: Sequence[int]
    sites: Sequence[str]
    metrics: Mapping[str, Sequence[float]]
    gram: Sequence[Sequence[float]]

    def __call__(self, deltas: Doubles, base: Doubles, state: Sequence[Doubles]) -> Doubles:
        """Return a row of steps, followed by the rows of the new state. Raises ResourceError."""
        count = len(base)
        width = call_elements(len(deltas))
        rows = np.vstack([deltas, base, *(np.broadcast_to(vector, count) for vector in state)])
        rows = np.pad(rows, ((0, 0), (0, -count % width)), mode="edge")
        with running_user_code(), np.errstate(all="ignore"):
            results = [self._call(rows[:, at : at + width].copy()) for at in range(0, count, width)]
        return np.hstack(results)[:, :count]

    def _call(self, rows: Doubles) -> Doubles:
        count = len(self.weights)
        total = sum(self.weights)
        state = rows[count + 1 :]
        # Each call gets new arrays, because the function may overwrite them.
        offered: dict[str, Any] = {
            "shares": np.array([weight / total for weight in self.weights]),
            "sites": list(self.sites),
            "metrics": {name: np.array(values, "f8") for name, values in self.metrics.items()},
            "base": rows[count],
            "round": self.declared.round,
            "state": state,
            "gram": np.array(self.gram),
        }
        arguments = {name: offered[name] for name in self.declared.needs}
        try:
            return np.vstack([self.function(rows[:count], **arguments), state], dtype=np.float64)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - the user's code may raise anything
            cause = loading.describe_exception(error, self.declared.file)
            raise MethodError(f"{self.declared} {cause}") from None


def custom_step(
    updates: Bucket,
    round_: CommittedRound,
    function: loading.Function,
    gram: Sequence[Sequence[float]],
) -> CustomStep:
    """Collect the names and metrics of the round's sites. Raises RoundFailed."""
    declared = round_.custom
    assert declared is not None
    sites = [row.get("site") for row in round_.manifest.document["participants"]]
    round_.require(None not in sites)
    metrics: dict[str, list[float]] = {}
    if "metrics" in declared.needs:
        # The manifest has only their means, but it names those that every site reported.
        means = round_.manifest.document.get("metrics", {})
        metrics = {name: [] for name in sorted(means) if means[name]["count"] == len(sites)}
        for participant in round_.participants:
            metadata = update_metadata(updates, participant)
            for name, values in metrics.items():
                values.append(_metric(round_, participant, metadata, name))
    return CustomStep(declared, function, round_.weights, sites, metrics, gram)


def _metric(
    round_: CommittedRound, update: UsedUpdate, metadata: Sequence[Mapping[str, str]], name: str
) -> float:
    for place in metadata:
        # If the update has too many metrics, the round may have kept this one as its best.
        reported = marked_metrics(place, best_metric=name)
        if name in reported:
            return reported[name]
    raise round_.modified(f"it counts the metric {name!r:.80}, which {update.key} lacks")
