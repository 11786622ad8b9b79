"""Parse ``spec.aggregation``: the method and its parameters, weights, clipping and noise."""

from collections.abc import Mapping

from gradsharding.api import validation as names
from gradsharding.api.constraints import methods_that
from gradsharding.api.custom import read_custom
from gradsharding.api.fields import Fields, describe_value
from gradsharding.api.sections import (
    AggregationSpec,
    BaseSpec,
    ClippingSpec,
    NoiseSpec,
    StateSpec,
    UpdatesSpec,
)
from gradsharding.api.shares import min_participants
from gradsharding.errors import ModelWarning, ResourceError
from gradsharding.errors.reason import WarningCode
from gradsharding_reducer.methods import DEFAULT, METHODS
from gradsharding_reducer.methods.base import AggregationMethod, Value
from gradsharding_reducer.task import MAX_WEIGHT

MAX_UPDATES = 10_000
"""Maximum number of updates in a round."""

EXPLICIT = "Explicit"
WEIGHTINGS = ("NumExamples", "Uniform", EXPLICIT)
MAX_WEIGHTS = 1_000
MAX_PATTERNS = 100
INVALID_UPDATE_POLICIES = ("Exclude", "Fail")

MIN_SHARE = 1 / MAX_UPDATES
"""The share of each update in the largest possible round with equal weights."""

# Bounds of the clipping norm.
MIN_NORM = 0.000001
MAX_NORM = 1e12

# Bounds of the noise multiplier: the standard deviation divided by the clipping norm.
MIN_NOISE = 0.001
MAX_NOISE = 1000


def read_aggregation(spec: Fields) -> AggregationSpec:
    """Parse and validate the aggregation section. Raises ResourceError."""
    possible = sorted(
        {parameter.name for method in METHODS.values() for parameter in method.parameters}
    )
    common = (
        "method",
        "weighting",
        "weights",
        "maxWeightShare",
        "invalidUpdatePolicy",
        "base",
        "state",
        "clipping",
        "noise",
        "buffers",
        "custom",
    )
    at = spec.section("aggregation", (*common, *possible))
    method = METHODS[at.choice("method", sorted(METHODS), DEFAULT)]
    weighting = at.choice("weighting", WEIGHTINGS, "NumExamples")
    if weighting != "Uniform" and not method.takes_weights:
        raise ResourceError(
            f"{at.path('weighting')} must be Uniform because {method.name} does not support "
            f"weights; got {weighting}"
        )
    share = at.number("maxWeightShare") if at.given("maxWeightShare") else None
    if share is not None and not MIN_SHARE <= share <= 1:
        raise ResourceError(
            f"{at.path('maxWeightShare')} must be from {MIN_SHARE} to 1, not {describe_value(share)}"
        )
    if share is not None and weighting == "Uniform":
        raise ResourceError(
            f"{at.path('maxWeightShare')} must not be set when weighting is Uniform"
        )
    if at.given("weights") != (weighting == EXPLICIT):
        raise ResourceError(
            f"{at.path('weights')} must be set if and only if weighting is Explicit; "
            f"weighting is {weighting}"
        )
    accepted = {parameter.name: parameter for parameter in method.parameters}
    for name in possible:
        if at.given(name) and name not in accepted:
            raise ResourceError(
                f"{at.path(name)} applies only to {_methods_with(name)}; method is {method.name}"
            )
    given = {name: at.scalar(name) for name in accepted if at.given(name)}
    for name, value in given.items():
        if not accepted[name].accepts(value):
            raise ResourceError(
                f"{at.path(name)} must be {accepted[name].must}, not {describe_value(value)}"
            )
    parameters = method.completed(given)
    refusal = method.refusal(parameters)
    if refusal is not None:
        raise ResourceError(f"{at.path('method')}: {refusal}")
    if at.given("clipping") and not method.takes_clipping:
        supported = methods_that(lambda candidate: candidate.takes_clipping)
        raise ResourceError(
            f"{at.path('clipping')} applies only to {supported}; method is {method.name}"
        )
    if at.given("noise"):
        _check_noise(at, method, weighting)
    policy = at.choice("invalidUpdatePolicy", INVALID_UPDATE_POLICIES, "Exclude")
    if policy != "Fail" and method.needs_everyone:
        raise ResourceError(
            f"{at.path('invalidUpdatePolicy')} must be Fail because {method.name} requires every "
            f"update; got {policy}"
        )
    base = None
    if at.given("base"):
        base = BaseSpec(at.section("base", ("key",)).text("key", names.KEY))
    weights = None
    if at.given("weights"):
        weights = at.integers("weights", range(1, MAX_WEIGHT + 1), max_items=MAX_WEIGHTS)
    clipping = _clipping(at) if at.given("clipping") else None
    noise = _noise(at) if at.given("noise") else None
    state = None
    if at.given("state"):
        state = StateSpec(at.section("state", ("prefix",)).text("prefix", names.PREFIX))
    return AggregationSpec(
        method=method.name,
        weighting=weighting,
        invalid_update_policy=policy,
        parameters=parameters,
        base=base,
        weights=weights,
        max_weight_share=share,
        clipping=clipping,
        noise=noise,
        state=state,
        buffers=at.texts("buffers", names.PATTERN, MAX_PATTERNS) if at.given("buffers") else None,
        custom=read_custom(at, method.name),
    )


def check_share(updates: UpdatesSpec, aggregation: AggregationSpec) -> None:
    """Reject a maximum weight share that the number of combined updates cannot satisfy."""
    share = aggregation.max_weight_share
    max_count = updates.max_count
    combined = METHODS[aggregation.method].most_combined(aggregation.parameters)
    if share is not None and combined is not None and combined < min_participants(share):
        raise ResourceError(
            "spec.aggregation.maxWeightShare must be at least 1 / keep for MultiKrum and 1 for "
            f"Krum, because only the selected updates are averaged; got {describe_value(share)}"
        )
    if share is not None and max_count is not None and max_count < min_participants(share):
        raise ResourceError(
            "spec.aggregation.maxWeightShare must be at least 1 / maxCount, because the shares "
            f"must add up to 1; got {describe_value(share)} with maxCount {max_count}"
        )


def momentum_warnings(method: str, parameters: Mapping[str, Value]) -> tuple[ModelWarning, ...]:
    """Warn if the parameters, which may omit defaults, make the method the same as FedAvg."""
    declared = METHODS[method]
    if not declared.lacks_momentum(declared.completed(parameters), single_step=False):
        return ()
    message = (
        f"{method} has no momentum, so it equals FedAvg: set its parameter serverMomentum, "
        "for example to 0.9"
    )
    return (ModelWarning(WarningCode.NO_MOMENTUM, message),)


def _clipping(aggregation: Fields) -> ClippingSpec:
    at = aggregation.section("clipping", ("maxNorm",))
    return ClippingSpec(number_between(at, "maxNorm", MIN_NORM, MAX_NORM))


def number_between(at: Fields, name: str, low: float, high: float) -> float:
    """Read a required number within inclusive bounds. Raises ResourceError."""
    value = at.number(name)
    if not low <= value <= high:
        raise ResourceError(
            f"{at.path(name)} must be a number from {low} to {high:.0f}, not {describe_value(value)}"
        )
    return value


def _check_noise(aggregation: Fields, method: AggregationMethod, weighting: str) -> None:
    """Require that each update's influence on the sum is bounded, so that noise can hide it."""
    path = aggregation.path("noise")
    if method.chooses:
        selecting = methods_that(lambda candidate: candidate.chooses and candidate.takes_clipping)
        raise ResourceError(
            f"{path} must not be set for {selecting}, whose selection leaks information about "
            f"individual updates; method is {method.name}"
        )
    if not aggregation.given("clipping"):
        raise ResourceError(f"{path} requires clipping, because it is scaled by clipping.maxNorm")
    if weighting != "Uniform":
        raise ResourceError(
            f"{aggregation.path('weighting')} must be Uniform when noise is set, so that all "
            f"updates have the same influence; got {weighting}"
        )


def _noise(aggregation: Fields) -> NoiseSpec:
    at = aggregation.section("noise", ("multiplier", "secretName"))
    multiplier = number_between(at, "multiplier", MIN_NOISE, MAX_NOISE)
    return NoiseSpec(multiplier, at.text("secretName", names.SECRET, None))


def _methods_with(parameter: str) -> str:
    """List the methods that accept this parameter, for use in a message."""
    return methods_that(
        lambda candidate: any(parameter == known.name for known in candidate.parameters)
    )
