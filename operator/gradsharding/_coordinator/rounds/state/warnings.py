"""Derive a round's warnings from its plan, and read them back from its manifest. No I/O.

In a round with noise, they depend only on the spec and on tensor names and dtypes, never on a
client's values.
"""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from gradsharding._coordinator.planning.inputs.layout import Selection
from gradsharding._shared.text import and_more, format_count
from gradsharding.api.aggregation import momentum_warnings
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import quoted
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.buffers import exact_patterns
from gradsharding.formats.names import client_of
from gradsharding.formats.tensor_roles import spectral_vectors
from gradsharding.formats.unnamed import unnamed_warning
from gradsharding_reducer.task import DELTAS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from gradsharding._coordinator.planning.plan import Plan

MAX_CHARACTERS = 999
"""Maximum length of a message."""

MAX_BUFFERS = 14
"""Maximum number of patterns of buffers in a message."""

_MAX_EXAMPLES = 3
_MAX_PATTERNS = 4
_LEAST_FACTOR = 0.05
_LAST_COMPONENT = re.compile(r"[./]\w{1,30}(:0)?$", re.ASCII)


def warnings_of(plan: Plan, more: Iterable[ModelWarning] = ()) -> tuple[ModelWarning, ...]:
    """Return the warnings that are stored in a plan or follow from it, and ``more``.

    There is at most one per code.
    """
    return merged(
        (
            *plan.warnings,
            *_statistics(plan),
            *_unmatched_buffers(plan),
            *_unnamed_statistics(plan),
            *_spectral_norm(plan),
            *_low_precision(plan),
            *_without_momentum(plan),
            *_heavy_clipping(plan),
            *more,
        )
    )


def merged(warnings: Iterable[ModelWarning]) -> tuple[ModelWarning, ...]:
    """Join the messages of each code, and truncate them to ``MAX_CHARACTERS``."""
    messages: dict[str, list[str]] = {}
    for warning in dict.fromkeys(warnings):
        messages.setdefault(warning.code, []).append(warning.message)
    return tuple(ModelWarning(code, _joined(texts)) for code, texts in messages.items())


def warned_members(plan: Plan) -> dict[str, dict[str, str]]:
    """Return what a new plan's warnings tell each member, by code. A stored plan lacks that."""
    texts: dict[tuple[str, str], list[str]] = {}
    for warning in plan.warnings:
        for name in warning.members:
            member = client_of(name, "", plan.members)
            texts.setdefault((warning.code, member), []).append(warning.own_message)
    warned: dict[str, dict[str, str]] = {}
    for (code, member), messages in texts.items():
        warned.setdefault(code, {})[member] = _joined(list(dict.fromkeys(messages)))
    return warned


def warnings_field(warnings: Iterable[ModelWarning]) -> dict[str, Any]:
    """Return the ``warnings`` field of a JSON document, or no field if there are none."""
    rows = [warning.to_json() for warning in warnings]
    return {"warnings": rows} if rows else {}


def warnings_in(document: Mapping[str, Any]) -> tuple[ModelWarning, ...]:
    """Read the ``warnings`` field of a manifest, report or status, skipping malformed entries."""
    rows = document.get("warnings")
    return tuple(
        ModelWarning.from_json(row)
        for row in (rows if isinstance(rows, list) else ())
        if isinstance(row, dict)
        and isinstance(row.get("code"), str)
        and isinstance(row.get("message"), str)
    )


def _statistics(plan: Plan) -> Iterator[ModelWarning]:
    names = [
        tensor.name for tensor in plan.layout.combined if tensor.name in plan.layout.statistics
    ]
    if not names:
        return
    if plan.noise_multiplier is not None:
        result = "they keep the base model's values" if plan.base_model else "their delta is zero"
        yield ModelWarning(
            WarningCode.STATISTICS_NOT_UPDATED,
            f"normalization statistics are not updated in a round with noise: {result} "
            f"({_listed(names)}). Freeze these layers during training, or replace BatchNorm with "
            "GroupNorm or LayerNorm",
        )
        return
    measures = []
    if plan.aggregation.chooses:
        measures.append(f"{plan.method.name} distances")
    if plan.max_norm is not None:
        measures.append("clipping norms")
    if measures:
        yield ModelWarning(
            WarningCode.STATISTICS_IN_NORMS,
            f"normalization statistics count toward the {' and '.join(measures)} and can dominate "
            f"them ({_listed(names)}). To leave them out, {_how_to_exclude(plan, names)}",
        )


def _unmatched_buffers(plan: Plan) -> Iterator[ModelWarning]:
    unmatched = [
        pattern
        for pattern in dict.fromkeys(plan.buffers or ())
        if not any(fnmatchcase(tensor.name, pattern) for tensor in plan.layout.tensors)
    ]
    if unmatched:
        yield ModelWarning(
            WarningCode.BUFFERS_UNMATCHED,
            "spec.aggregation.buffers has patterns that match no tensor of the output "
            f"({_listed(unmatched, 'pattern')}), so statistics may be treated as parameters. "
            "A pattern must match the whole name, as in '*.running_var'. Unset the field to "
            "use the PyTorch, Keras and Flax names",
        )


def changes_parameters(plan: Plan) -> bool:
    """Check whether a step or noise moves the tensors that are not marked as statistics."""
    method = plan.aggregation
    is_mean = method.lacks_momentum(plan.method.parameters, single_step=False)
    return plan.noise_multiplier is not None or (method.needs_base and not is_mean)


def _unnamed_statistics(plan: Plan) -> Iterator[ModelWarning]:
    if plan.buffers is None and changes_parameters(plan):
        shapes = {tensor.name: tensor.shape for tensor in plan.layout.combined}
        if warning := unnamed_warning(shapes):
            yield warning


def _spectral_norm(plan: Plan) -> Iterator[ModelWarning]:
    layout = plan.layout
    names = {tensor.name for tensor in layout.tensors}
    vectors = spectral_vectors(names)
    if not vectors:
        return
    message = (
        f"the vectors of spectral norm ({_listed(sorted(vectors))}) do not fit the aggregated "
        "weights, so outputs can be too large in evaluation mode. Before you evaluate the model, "
        "run about 20 forward passes in training mode"
    )
    if changes_parameters(plan) and vectors - layout.statistics - layout.copied:
        patterns = exact_patterns(vectors | layout.statistics, names)
        message += (
            ". The round also treats them as parameters: to prevent that, start with "
            f"aggregation.buffers or --buffers set to {listed(patterns, MAX_BUFFERS)}"
        )
    yield ModelWarning(WarningCode.SPECTRAL_NORM, message)


def _pattern_of(name: str) -> str:
    last = _LAST_COMPONENT.search(name)
    return f"*{last[0]}" if last else name


def _low_precision(plan: Plan) -> Iterator[ModelWarning]:
    adds_deltas = plan.base_model is not None and plan.base_model.content == DELTAS
    # A patch's residual keeps what rounding discards.
    if not (plan.aggregation.needs_base or adds_deltas) or plan.patch is not None:
        return
    not_stepped = plan.layout.statistics | plan.layout.quantized
    narrow = {
        tensor.name: tensor.dtype
        for tensor in plan.layout.combined
        if tensor.dtype in ("BF16", "F16")
        and tensor.end > tensor.start
        and tensor.name not in not_stepped
    }
    if narrow:
        dtypes = sorted(set(narrow.values()))
        # The spacing of values is at least 2^-8 or 2^-11 of their magnitude. Half of it is lost.
        share = "0.2%" if "BF16" in dtypes else "0.02%"
        yield ModelWarning(
            WarningCode.LOW_PRECISION_BASE,
            f"the {plan.method.name} step is applied to {' and '.join(dtypes)} weights "
            f"({_listed(list(narrow))}), so rounding discards any step below about {share} of a "
            "weight. Store the base model as F32; deltas may keep their dtype",
        )


def _without_momentum(plan: Plan) -> Iterator[ModelWarning]:
    """Warn, unless FedAvgM serves only to give a series the base model that FedAvg would lack."""
    adds_deltas = plan.base_model is not None and plan.base_model.content == DELTAS
    relies_on_base = adds_deltas or bool(plan.layout.copied)
    takes_late_updates = bool(plan.prefixes)
    has_base_anyway = plan.patch is not None or plan.secure is not None or takes_late_updates
    if has_base_anyway or not relies_on_base:
        yield from momentum_warnings(plan.method.name, plan.method.parameters)


def _heavy_clipping(plan: Plan) -> Iterator[ModelWarning]:
    parameters = plan.method.parameters
    # With noise the norms are private. An adaptive optimizer or a high rate scales the step up.
    is_scaled_up = "tau" in parameters or float(parameters.get("serverLearningRate", 1)) > 1
    if plan.noise_multiplier is not None or is_scaled_up:
        return
    if plan.factors and max(plan.factors) < _LEAST_FACTOR:
        yield ModelWarning(
            WarningCode.HEAVY_CLIPPING,
            f"clipping keeps less than {_LEAST_FACTOR:.0%} of every update, which slows training. "
            "Raise aggregation.clipping.maxNorm to about the median norm in the round's manifest",
        )


def _how_to_exclude(plan: Plan, names: Sequence[str]) -> str:
    """Suggest patterns that select exactly these tensors, and state the effect of using them."""
    patterns = sorted(set(map(_pattern_of, names)))
    what = "their names"
    if len(patterns) <= _MAX_PATTERNS and all(len(pattern) <= 40 for pattern in patterns):
        selection = Selection(patterns)
        if {tensor.name for tensor in plan.layout.combined if selection.takes(tensor.name)} == set(
            names
        ):
            what = ", ".join(map(quoted, patterns))
    effect = (
        "they then keep the base model's values"
        if plan.base_model
        else "the output then omits them, and each client keeps its own"
    )
    return f"add {what} to spec.updates.tensors.exclude; {effect}"


def _listed(names: Sequence[str], noun: str = "tensor") -> str:
    """Count the names and give the first few."""
    # Escapes can multiply the length of a name, which must not crowd out the fix.
    examples = ", ".join(_bounded(quoted(name), 100) for name in names[:_MAX_EXAMPLES])
    rest = and_more(len(names) - _MAX_EXAMPLES)
    return f"{format_count(len(names), noun)}: {examples}{rest}"


def _joined(texts: Sequence[str]) -> str:
    """Join messages. If they are too long, each gets an equal share, so that none is lost."""
    whole = "; ".join(texts)
    if len(whole) <= MAX_CHARACTERS:
        return whole
    return "; ".join(_bounded(text, (MAX_CHARACTERS + 2) // len(texts) - 2) for text in texts)


def _bounded(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[: limit - 1]}…"
