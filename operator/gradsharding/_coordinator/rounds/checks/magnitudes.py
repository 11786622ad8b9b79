"""Reject updates whose sampled values are huge, or mix up weights and deltas. No I/O.

These rules rest on thresholds, so each spares the honest statistics that come close to them. Their
reasons reach the sites, and so contain no number that depends on another update. Each
begins with ``BY_VALUES``, by which ``rejection_code`` knows it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from gradsharding._coordinator.rounds.reading.collected import Rejection, Update
from gradsharding_reducer.task import DELTAS, WEIGHTS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding._coordinator.rounds.checks.agreement import ContentRules
    from gradsharding._coordinator.rounds.reading.samples import Magnitude

_MAX_GROWTH = 100
_MAX_FREE_GROWTH = 10**6
"""Applies if nothing shows that the updates were trained from one start, as with sums."""
_HARMLESS = 1.0
"""Below this size, honest gradients and models that start near zero differ by any factor."""

IF_INTENDED = (
    "the coordinator can start a new series from the latest model, and list their tensors in its "
    "aggregation.buffers (init --buffers)"
)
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
    """Return the keys of the updates that dwarf both the model and most other updates."""
    others = [sampled for sampled in ascending[:-1] if not sampled.magnitude.is_untrained]
    if not others:
        return []
    median = others[len(others) // 2]
    usual = median.magnitude
    is_dense = 4 * usual.negative.bit_count() > usual.values  # sparse gradients agree in zeros
    are_signs_known = is_dense and median is not others[0] and usual.agrees(others[0].magnitude)
    keys = []
    for sampled in ascending:
        own = sampled.magnitude
        if not (own.negative or usual.negative):
            continue  # counts and variances differ by any factor, and divergence has both signs
        # Either the others stay near the model, or they share signs that this update lacks.
        is_apart = usual.step < usual.model or (are_signs_known and not own.agrees(usual))
        growth = _MAX_GROWTH if is_apart else _MAX_FREE_GROWTH
        limit = max(_HARMLESS, growth * usual.size, growth * own.model)
        if own.size > limit and not sampled.has_data_for(median):
            keys.append(sampled.update.key)
    return keys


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


def _mixed(ascending: Sequence[_Sampled]) -> dict[str, str]:
    """Find unmarked weights among a majority of marked deltas. Returns reasons by key."""
    deltas = [sampled for sampled in ascending if sampled.update.content == DELTAS]
    if 2 * len(deltas) <= len(ascending):
        return {}
    largest = deltas[-1]
    reason = (
        "its values are as large as weights, but most updates hold Deltas: save it with as_delta. "
        "If it does hold deltas, pass content='Deltas' to save_update"
    )
    return {
        sampled.update.key: reason
        for sampled in ascending
        if sampled.update.content is None
        and sampled.magnitude.size > 10 * largest.magnitude.size > 0
        and not _are_alike(sampled, largest)
    }
