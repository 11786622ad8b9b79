"""Validate rules that span several fields of a round."""

from collections.abc import Callable

from gradsharding.api.fields import join_or
from gradsharding.api.members import Member
from gradsharding.api.sections import (
    AggregationSpec,
    OutputSpec,
    UpdatesSpec,
    quantization_of,
    state_keys,
)
from gradsharding.errors import ResourceError
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import AggregationMethod
from gradsharding_reducer.task import DELTAS, WEIGHTS

UNDER_UPDATES = "must not be under updates.prefix, where it would be read as an update"
SAME_AS_OUTPUT = "must differ from output.key, because outputs are never overwritten"
ROUND_STORE_IS_DELETED = "objects under '<key>.round/' are deleted when the round ends"


def methods_that(holds: Callable[[AggregationMethod], object]) -> str:
    """List the methods with a property as "A, B or C", for use in a message."""
    return join_or(sorted(name for name, method in METHODS.items() if holds(method)))


_BASE_METHODS = methods_that(lambda method: method.needs_base)
STATE_METHODS = f"{methods_that(lambda method: method.vectors)}, or Custom that needs state"
INTEGER_METHODS = sorted(name for name, method in METHODS.items() if not method.takes_base)
"""The methods that combine no floating-point tensors, and so take no base model."""

ONLY_INTEGERS = f"must not be set for {join_or(INTEGER_METHODS)}, which combines only integers"
INT1_DISTORTS_NORMS = (
    "must not be Int1 with clipping, noise, a custom function that needs gram, "
    f"{methods_that(lambda method: method.chooses)}, because one bit distorts the norms of "
    "updates: use Int4 or Int8"
)


def check_counts(
    updates: UpdatesSpec, aggregation: AggregationSpec, members: tuple[Member, ...] | None
) -> None:
    """Validate the counts and the members against the method's limits. Raises ResourceError."""
    if members is not None and updates.max_count is not None:
        raise ResourceError(
            "spec.updates.maxCount must not be set with members, because a round closes when "
            "every member has delivered"
        )
    method = METHODS[aggregation.method]
    for floor in method.floors(aggregation.parameters):
        if updates.min_count < floor.least:
            methods = _methods_with_floor(floor.words)
            raise ResourceError(
                f"spec.updates.minCount must be at least {floor.words} for {methods}; "
                f"expected {floor.least} or more, got {updates.min_count}"
            )
    limit = method.most_updates
    count = updates.max_count if members is None else len(members)
    if limit is not None and (count is None or count > limit):
        methods = methods_that(lambda other: other.most_updates == limit)
        if members is not None:
            raise ResourceError(
                f"spec.members must have at most {limit} entries for {methods}, which can compare "
                f"every pair of updates; got {count}"
            )
        actual = "it is unset" if updates.max_count is None else f"got {updates.max_count}"
        raise ResourceError(
            f"spec.updates.maxCount must be set to at most {limit} for {methods}, which can compare "
            f"every pair of updates; {actual}"
        )


def _methods_with_floor(formula: str) -> str:
    """List the methods whose minimum number of updates follows this formula."""
    return methods_that(
        lambda candidate: (
            formula in (floor.words for floor in candidate.floors(candidate.completed({})))
        )
    )


def check_model(updates: UpdatesSpec, aggregation: AggregationSpec, output: OutputSpec) -> None:
    """Validate the model that updates are checked against. Raises ResourceError."""
    if updates.model is None:
        return
    if aggregation.base is not None:
        raise ResourceError(
            "spec.updates.model must not be set with aggregation.base, because updates are "
            "validated against the base model"
        )
    if updates.model.key == output.key:
        raise ResourceError(f"spec.updates.model.key {SAME_AS_OUTPUT}")
    if output.bucket == updates.bucket and updates.model.key.startswith(updates.prefix):
        raise ResourceError(f"spec.updates.model.key {UNDER_UPDATES}")


def check_patch(updates: UpdatesSpec, aggregation: AggregationSpec, output: OutputSpec) -> None:
    """Require a base model, deltas and a suitable method for a patch. Raises ResourceError."""
    if output.patch is None:
        return
    if aggregation.method in INTEGER_METHODS:
        raise ResourceError(f"spec.output.patch {ONLY_INTEGERS}")
    if aggregation.measures_updates and not quantization_of(output.patch).preserves_norms:
        raise ResourceError(f"spec.output.patch {INT1_DISTORTS_NORMS}")
    if aggregation.base is None or updates.content != DELTAS:
        raise ResourceError(
            "spec.output.patch requires aggregation.base and updates.content Deltas, because a "
            "patch is the step from the base model"
        )


def check_base_and_state(
    updates: UpdatesSpec, aggregation: AggregationSpec, output: OutputSpec
) -> None:
    """Validate the base model and optimizer state fields. Raises ResourceError.

    They must be set only if the round uses them, and their keys must not collide with the updates
    or the outputs.
    """
    method = METHODS[aggregation.method]
    actual = f"method is {method.name}"
    if aggregation.base is None and method.needs_base:
        raise ResourceError(f"spec.aggregation.base is required for {_BASE_METHODS}; {actual}")
    clips_models = aggregation.clipping is not None and updates.content == WEIGHTS
    if clips_models and aggregation.base is None:
        raise ResourceError(
            "spec.aggregation.base is required for clipping unless updates.content is Deltas, "
            "because the norm is measured from the base model"
        )
    if aggregation.base is not None and method.name in INTEGER_METHODS:
        raise ResourceError(f"spec.aggregation.base {ONLY_INTEGERS}")
    uses_base = method.needs_base or clips_models or updates.content == DELTAS
    if aggregation.base is not None and not uses_base:
        raise ResourceError(
            f"spec.aggregation.base applies only to {_BASE_METHODS}, to clipping of Weights, or to "
            f"Deltas; {actual}"
        )
    vectors = state_keys(aggregation, output, output.state_prefix or "").values()
    if aggregation.state is not None and not vectors:
        raise ResourceError(
            f"spec.aggregation.state applies only to {STATE_METHODS}, or with output.patch; "
            f"{actual}"
        )
    if (output.state_prefix is not None) != bool(vectors):
        raise ResourceError(
            f"spec.output.statePrefix must be set if and only if method is {STATE_METHODS}, or "
            f"patch is set; {actual}"
        )
    if aggregation.base is not None and aggregation.base.key == output.key:
        raise ResourceError(f"spec.aggregation.base.key {SAME_AS_OUTPUT}")
    for path, key in (
        ("spec.output.key", output.key),
        ("spec.aggregation.base.key", aggregation.base.key if aggregation.base else ""),
    ):
        if key in vectors:
            raise ResourceError(
                f"{path} must differ from the optimizer state files under output.statePrefix"
            )
    input_state = aggregation.state.prefix if aggregation.state is not None else None
    if input_state is not None and input_state == output.state_prefix:
        raise ResourceError(
            "spec.output.statePrefix must differ from aggregation.state.prefix, because outputs "
            "are never overwritten"
        )
    if output.bucket == updates.bucket:
        base = aggregation.base.key if aggregation.base is not None else None
        for path, location in (
            ("spec.aggregation.base.key", base),
            ("spec.aggregation.state.prefix", input_state),
            ("spec.output.statePrefix", output.state_prefix),
        ):
            if location is not None and location.startswith(updates.prefix):
                raise ResourceError(f"{path} {UNDER_UPDATES}")
    if output.state_prefix is not None and output.state_prefix.startswith(f"{output.key}.round/"):
        raise ResourceError(
            f"spec.output.statePrefix must not be under '<key>.round/': {ROUND_STORE_IS_DELETED}"
        )
