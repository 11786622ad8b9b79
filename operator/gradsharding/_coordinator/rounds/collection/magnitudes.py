"""Reject updates whose sampled values are huge, or mix up weights and deltas. No I/O.

These rules rest on thresholds, so each spares the honest statistics that come close to them. Their
reasons reach the sites, and so contain no number that depends on another update.
"""

from __future__ import annotations

from statistics import median_low
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._coordinator.rounds.collection.collected import Rejection, Update
from gradsharding.formats.metadata.content import wrong_content
from gradsharding_reducer.task import DELTAS, WEIGHTS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding._coordinator.rounds.collection.agreement import ContentRules
    from gradsharding._coordinator.rounds.collection.samples import Magnitude

_MAX_GROWTH = 100
_MAX_STRAYED_GROWTH = 10
"""Applies to an update whose step is ``_MAX_GROWTH`` times the usual one, and has other signs."""
_HARMLESS = 1.0
"""Below this size, honest gradients and models that start near zero differ by any factor."""

IF_INTENDED = "the coordinator can list their tensors in aggregation.buffers"
_HUGE = (
    "its values are far larger than the other updates', so it would ruin the mean: lower the "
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
        others = [sampled for sampled in group if sampled.update.key not in reasons]
        if rules.is_open:
            reasons |= _mixed(others)
        elif rules.has_base or rules.content == WEIGHTS or not follows_round:
            # Otherwise the model is itself a mean of deltas.
            reasons |= _other_content(others, rules.content, follows_round=follows_round)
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
    others = [sampled.magnitude for sampled in ascending[:-1]]
    usual_size = median_low(magnitude.size for magnitude in others)
    usual_step = median_low(magnitude.step for magnitude in others)
    keys = []
    for sampled in ascending:
        own = sampled.magnitude
        # The model grows in training, so by size alone a diverged site would pass in a later round.
        has_strayed = own.step > _MAX_GROWTH * usual_step > 0 and not own.agrees(others[0])
        growth = _MAX_STRAYED_GROWTH if has_strayed else _MAX_GROWTH
        limit = max(_HARMLESS, growth * usual_size, growth * own.model)
        if own.size > limit and not _may_be_larger_site(sampled, ascending):
            keys.append(sampled.update.key)
    return keys


def _may_be_larger_site(large: _Sampled, ascending: Sequence[_Sampled]) -> bool:
    """Check for sums and counts, which grow with a site's data, and mostly keep their signs."""
    first, second, *_ = ascending
    if large.has_data_for(first):
        return True
    smallest = first.magnitude
    has_same_signs = large.magnitude.agrees(smallest)
    # A model that every update dwarfs is only a placeholder, such as an identity matrix for XᵀX.
    if smallest.model and smallest.size < max(_HARMLESS, 10 * smallest.model):
        # Trained weights would resemble the model, and their deltas zero.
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
    if small.magnitude.may_be_empty_rows:
        return True
    return large.magnitude.agrees(small.magnitude) or large.has_data_for(small)


def _mixed(group: Sequence[_Sampled]) -> dict[str, str]:
    """Reject the minority if marked deltas meet unmarked weights. Returns reasons by key."""
    deltas = [sampled for sampled in group if sampled.update.content == DELTAS]
    if not deltas:
        return {}
    largest = max(deltas, key=lambda sampled: sampled.magnitude.size)
    weights = [
        sampled.update
        for sampled in group
        if sampled.update.content is None
        and sampled.magnitude.size > 10 * largest.magnitude.size > 0
        and not _are_alike(sampled, largest)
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
