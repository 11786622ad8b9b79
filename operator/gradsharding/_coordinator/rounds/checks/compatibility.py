"""Match a round's updates against each other and assign their weights."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from gradsharding._coordinator.planning.inputs.layout import Located, TensorLayout, locate, placed
from gradsharding._coordinator.planning.inputs.vote import Disagreement, canonical_layout
from gradsharding._coordinator.rounds.checks.agreement import (
    ContentRules,
    content_warnings,
    reject_other_configs,
    reject_other_content,
    without_any_integers,
)
from gradsharding._coordinator.rounds.checks.frozen_weights import (
    frozen_warnings,
    reject_other_frozen,
)
from gradsharding._coordinator.rounds.checks.magnitudes import reject_by_magnitude
from gradsharding._coordinator.rounds.checks.site_settings import (
    mark_warnings,
    reject_other_settings,
    settings_warnings,
)
from gradsharding._coordinator.rounds.reading.collected import (
    Accepted,
    Collected,
    Rejection,
    Update,
)
from gradsharding._coordinator.rounds.reading.folders import CHECKPOINT
from gradsharding._shared.documents.keys import prefix_of
from gradsharding.api.aggregation import EXPLICIT
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.errors.reason.rejection_code import OUTVOTED, RejectionCode
from gradsharding.formats.names import has_library_name, name_of
from gradsharding.formats.precision import rounds_values
from gradsharding.formats.tensor_roles import statistics
from gradsharding_reducer.task import WEIGHTS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gradsharding._coordinator.planning.inputs.layout import TensorLayout
    from gradsharding._coordinator.rounds.checks.agreement import ContentRules
    from gradsharding._coordinator.rounds.checks.expected_model import ExpectedModel
    from gradsharding._coordinator.rounds.reading.collected import Update
    from gradsharding_reducer.task import Span

NOT_NAMED = "it has no entry in spec.aggregation.weights"
SAME_NAME = (
    "its entry in spec.aggregation.weights also matches another update with a different suffix"
)


@dataclass(frozen=True, slots=True)
class WeightRules:
    """A round's weighting rules. ``weights`` maps update names to Explicit weights."""

    prefix: str
    weighting: str
    weights: Mapping[str, int] = field(default_factory=dict)
    earlier: tuple[str, ...] = ()
    """The prefixes of late updates."""

    def name(self, key: str) -> str:
        """Return the key below the prefix without its suffix, or a checkpoint's folder.

        If a library named the file, ``weights`` may instead name the client's folder.
        """
        below = key.removeprefix(prefix_of(key, self.earlier, self.prefix))
        name = name_of(below)
        if not self.weights or name in self.weights or not has_library_name(below):
            return name
        *folders, file = below.split("/")
        if len(folders) > 1 and CHECKPOINT.fullmatch(folders[-1]):
            folders.pop()
        aliases = name_of("/".join([*folders, file])), "/".join(folders)
        return next((alias for alias in aliases if alias in self.weights), name)

    def unused(self, collected: Collected) -> list[str]:
        """Return the names in ``weights`` that match no update found."""
        keys = (
            *(accepted.update.key for accepted in collected.accepted),
            *(rejection.key for rejection in collected.rejected),
        )
        return sorted(self.weights.keys() - {self.name(key) for key in keys})

    def weight(self, update: Update) -> int | None:
        """Return an update's weight, or None if Explicit weighting has no entry for it."""
        if self.weighting == EXPLICIT:
            return self.weights.get(self.name(update.key))
        if self.weighting == "NumExamples" and update.num_examples:
            return update.num_examples
        return 1


def match_updates(
    inspected: Sequence[Update | Rejection],
    wanted: WeightRules,
    given: TensorLayout | None,
    content: ContentRules,
    expected: ExpectedModel,
) -> Collected:
    """Accept the updates that fit the model, and then agree on their layout and settings.

    The layout is the given one, or else that of more than half of the remaining updates.
    ``inspected`` is in key order.
    """
    checked = _weighted(inspected, wanted)
    rejected = {found.key: found for found in checked if isinstance(found, Rejection)}
    updates = [found for found in checked if isinstance(found, Update)]

    def without(rejections: Iterable[Rejection]) -> list[Update]:
        rejected.update((rejection.key, rejection) for rejection in rejections)
        return [update for update in updates if update.key not in rejected]

    def rejections() -> tuple[Rejection, ...]:
        return tuple(rejected[key] for key in sorted(rejected))

    if not updates:
        return Collected(len(checked), None, (), rejections())
    if expected.holds_deltas:
        content = replace(content, has_model=False)
    replaces_model = content.has_model and content.content == WEIGHTS
    updates = without(expected.reject_other_tensors(updates, replaces_model=replaces_model))
    updates = without(reject_other_content(updates, content))
    updates = without(expected.reject_other_config(updates))
    if not updates:
        return Collected(len(checked), None, (), rejections())
    if given is None and content.has_noise:
        updates = without_any_integers(updates)
    layout = given or canonical_layout({update.key: update.header for update in updates})
    if isinstance(layout, Disagreement):
        etags = {update.key: update.etag for update in updates}
        without(
            Rejection(key, etags[key], layout.reason(group), layout.own_reason(group))
            for group in layout.groups
            for key in group.keys
        )
        return Collected(len(checked), None, (), rejections(), layout)
    fits = _fits(layout, updates)
    updates = without(
        Rejection(update.key, update.etag, f"compared with the base, {fit}")
        if given
        else _outvoted(update, fit, expected.layout())
        for update in updates
        if isinstance(fit := fits[update.key], str)
    )
    weighs_counts = wanted.weighting == "NumExamples"
    updates = without(reject_by_magnitude(updates, content, follows_round=expected.is_output))
    updates = without(expected.reject_other_head(updates))
    updates = without(reject_other_frozen(updates, expected.header))
    updates = without(reject_other_settings(updates, weighs_counts=weighs_counts))
    outvoted, tie = reject_other_configs(updates)
    updates = without(outvoted)
    if tie is not None and not updates:
        return Collected(len(checked), None, (), rejections(), tie)
    accepted = tuple(
        Accepted(update, wanted.weight(update) or 1, placed(fit.extents, update.header), fit.spans)
        for update in updates
        if not isinstance(fit := fits[update.key], str)
    )
    settings = {wanted.name(update.key): update.settings for update in updates}
    warnings = (
        *content_warnings(updates, content, wanted.name),
        *expected.warnings(layout, updates),
        *frozen_warnings(updates, wanted.name),
        *_rounding_warnings(layout, updates, content),
        *settings_warnings((wanted.name(update.key), update.settings) for update in updates),
        *mark_warnings(settings, weighs_counts=weighs_counts),
    )
    return Collected(
        len(checked),
        layout,
        accepted,
        rejections(),
        warnings=warnings,
        model_metadata=expected.metadata,
    )


def _outvoted(update: Update, difference: str, model: TensorLayout | None) -> Rejection:
    """Reject an update that lost the vote, but do not blame one that fits the model."""
    if model is None or isinstance(_fits(model, [update])[update.key], str):
        return Rejection(update.key, update.etag, difference)
    reason = f"{OUTVOTED}: {difference}"
    return Rejection(update.key, update.etag, reason, OUTVOTED, RejectionCode.OUTVOTED)


def _weighted(
    inspected: Sequence[Update | Rejection], wanted: WeightRules
) -> Sequence[Update | Rejection]:
    """Reject updates whose Explicit weight is missing or ambiguous."""
    if wanted.weighting != EXPLICIT:
        return inspected
    names = Counter(wanted.name(found.key) for found in inspected if isinstance(found, Update))

    def checked(found: Update | Rejection) -> Update | Rejection:
        if isinstance(found, Rejection):
            return found
        if wanted.weight(found) is None:
            return Rejection(found.key, found.etag, NOT_NAMED)
        if names[wanted.name(found.key)] > 1:
            return Rejection(found.key, found.etag, SAME_NAME)
        return found

    return [checked(found) for found in inspected]


def _fits(layout: TensorLayout, updates: Sequence[Update]) -> dict[str, Located | str]:
    """Locate the layout in each update, or describe the difference, by key.

    Updates that share their tensors and encodings are compared once, however many there are.
    """
    tables: dict[tuple[Span, ...], tuple[Span, ...]] = {}
    known: dict[tuple[int, int], Located | str] = {}
    fits = {}
    for update in updates:
        header = update.header
        identity = id(header.tensors), id(header.encodings or None)
        if identity not in known:
            try:
                extents, spans = locate(layout, header)
                known[identity] = Located(extents, tables.setdefault(spans, spans))
            except UpdateError as error:
                known[identity] = str(error)
        fits[update.key] = known[identity]
    return fits


def _rounding_warnings(
    layout: TensorLayout, updates: Sequence[Update], rules: ContentRules
) -> Iterator[ModelWarning]:
    """Yield a warning if the round would take the rounding of its base for training."""
    if not rules.has_base or rules.content != WEIGHTS:
        return
    not_stepped = statistics(tensor.name for tensor in layout.tensors)
    base = {
        tensor.name: tensor.dtype for tensor in layout.combined if tensor.name not in not_stepped
    }
    # Updates with equal tensors share one tuple, which is checked once.
    distinct = {id(update.header.tensors): update.header.tensors for update in updates}
    pairs = {
        (tensor.dtype, base[tensor.name])
        for tensors in distinct.values()
        for tensor in tensors
        if tensor.name in base and rounds_values(tensor.dtype, base[tensor.name])
    }
    if not pairs:
        return
    dtype, original = min(pairs)
    # It names no update, so that it is the same in every round and a series prints it once.
    yield ModelWarning(
        WarningCode.ROUNDED_WEIGHTS,
        f"updates hold {dtype} weights, but the base model is {original}, so their rounding error "
        "counts as training, and a server optimizer moves even frozen weights. Send deltas, as a "
        f"series with spec.compression does, or train in {original}. An up-to-date site of a "
        "series corrects this itself, unless its downloaded model is overwritten or deleted",
    )
