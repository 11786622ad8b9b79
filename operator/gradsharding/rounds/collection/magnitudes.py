"""Reject updates whose sampled values are huge, or mix up weights and deltas. No I/O.

These rules rest on thresholds, so each spares the honest statistics that come close to them. Their
reasons reach the sites, and so contain no number that depends on another update.
"""

from __future__ import annotations

from statistics import median_low
from typing import TYPE_CHECKING, NamedTuple

from gradsharding.formats.metadata.content import wrong_content
from gradsharding.rounds.collection.collected import Rejection, Update
from gradsharding_reducer.task import DELTAS, WEIGHTS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding.rounds.collection.agreement import ContentRules
    from gradsharding.rounds.collection.samples import Magnitude

_MAX_GROWTH = 100
_HARMLESS = 1.0
"""Below this size, honest gradients and models that start near zero differ by any factor."""

IF_INTENDED = "the coordinator can list their tensors in aggregation.buffers"
_HUGE = (
    f"its values are over {_MAX_GROWTH} times the usual size, so it would ruin the mean: lower the "
    f"learning rate, and check that the inputs are scaled. If such values are right, {IF_INTENDED}"
)
_LOOKS = {
    DELTAS: "its values are far closer to zero than to the model, so it holds deltas or gradients",
    WEIGHTS: "its values are close to the model's, so it holds a whole model",
}


class _Sampled(NamedTuple):
    update: Update
    magnitude: Magnitude

    def has_data_for(self, small: _Sampled) -> bool:
        """Whether its number of examples explains that it is larger than another update."""
        examples = (self.update.num_examples or 1) / (small.update.num_examples or 1)
        return self.magnitude.size < 4 * examples * small.magnitude.size


def reject_by_magnitude(
    updates: Sequence[Update], rules: ContentRules, *, follows_round: bool
) -> list[Rejection]:
    """Judge the sampled updates. With ``follows_round``, the model is the output of a round."""
    groups: dict[int, list[_Sampled]] = {}
    for update in updates:
        if update.magnitude is not None:
            sampled = _Sampled(update, update.magnitude)
            groups.setdefault(update.magnitude.tensors, []).append(sampled)
    rejections = []
    for group in groups.values():
        group.sort(key=lambda sampled: sampled.magnitude.size)
        reasons = dict.fromkeys(_huge(group), _HUGE)
        if rules.is_open:
            reasons |= _mixed(group)
        elif rules.has_base or rules.content == WEIGHTS or not follows_round:
            # Otherwise the model is itself a mean of deltas.
            reasons |= _other_content(group, rules.content, follows_round=follows_round)
        rejections += [
            Rejection(update.key, update.etag, reasons[update.key])
            for update, _ in group
            if update.key in reasons
        ]
    return rejections


def _huge(ascending: Sequence[_Sampled]) -> list[str]:
    """Return the keys of the updates that dwarf both the model and the usual update."""
    if len(ascending) < 2:
        return []
    usual = median_low(sampled.magnitude.size for sampled in ascending[:-1])
    return [
        update.key
        for update, own in ascending
        if own.size > max(_HARMLESS, _MAX_GROWTH * max(usual, own.model))
        and not _may_be_larger_site(_Sampled(update, own), ascending)
    ]


def _may_be_larger_site(large: _Sampled, ascending: Sequence[_Sampled]) -> bool:
    """Check for sums and counts, which grow with a site's data, and mostly keep their signs."""
    first, second, *_ = ascending
    if large.has_data_for(first):
        return True
    smallest = first.magnitude
    has_same_signs = large.magnitude.agrees(smallest)
    if large.magnitude.model:  # trained weights and their deltas would resemble it or zero
        return has_same_signs and smallest.resembles is None
    # Without a model, only two other updates that agree show which signs are right.
    are_signs_known = second.update is not large.update and second.magnitude.agrees(smallest)
    return has_same_signs or not are_signs_known or not smallest.size


def _other_content(
    group: Sequence[_Sampled], expected: str, *, follows_round: bool
) -> dict[str, str]:
    """Find the unmarked updates that resemble the other content. Returns reasons by key."""
    if any(magnitude.resembles is None for _, magnitude in group):
        return {}  # the results replace the model, as closed forms do, so it is no measure
    right = [sampled for sampled in group if sampled.magnitude.resembles == expected]
    other = DELTAS if expected == WEIGHTS else WEIGHTS
    wrong = [
        sampled
        for sampled in group
        if sampled.update.content is None and sampled.magnitude.resembles == other
    ]
    if follows_round:
        # Gradients may shrink by any factor, and a sum of deltas may resemble the next delta. So
        # it takes another site that sends something else.
        wrong = [sampled for sampled in wrong if right and not _are_alike(sampled, right[0])]
    fix = "save it with as_delta" if expected == DELTAS else "save the weights"
    reason = (
        f"{_LOOKS[other]}, but spec.updates.content is {expected}: {fix}. If it does hold "
        f"{expected.lower()}, pass content={expected!r} to save_update, or {IF_INTENDED}"
    )
    return {sampled.update.key: reason for sampled in wrong}


def _are_alike(*pair: _Sampled) -> bool:
    """Check whether two updates may be the same statistic of more and of less data."""
    small, large = sorted(pair, key=lambda sampled: sampled.magnitude.size)
    return large.magnitude.agrees(small.magnitude) or large.has_data_for(small)


def _mixed(group: Sequence[_Sampled]) -> dict[str, str]:
    """Reject the minority if marked deltas meet unmarked weights. Returns reasons by key."""
    deltas = [sampled for sampled in group if sampled.update.content == DELTAS]
    largest = max((magnitude.size for _, magnitude in deltas), default=0.0)
    weights = [
        update
        for update, magnitude in group
        if update.content is None and magnitude.size > 10 * largest > 0
    ]
    if not weights:
        return {}
    if len(weights) >= len(deltas):
        reason = wrong_content(DELTAS, WEIGHTS, "the other updates hold Weights") or ""
        return {update.key: reason for update, _ in deltas}
    reason = (
        "its values are as large as weights, but most updates hold Deltas: save it with as_delta. "
        "If it does hold deltas, pass content='Deltas' to save_update"
    )
    return {update.key: reason for update in weights}
