"""Validate the method and weights of an aggregation, and express them as a round."""

import math
from collections.abc import Mapping, Sequence
from fractions import Fraction

from gradsharding._tools.averaging.inputs import CONFIG_FROM, UPDATES
from gradsharding.api.aggregation import MAX_UPDATES
from gradsharding.api.fields import describe_value, not_among
from gradsharding.api.spec import API_VERSION, KIND, RoundSpec, parse_round
from gradsharding.errors import ModelWarning, ResourceError
from gradsharding.errors.reason import WarningCode
from gradsharding_reducer.custom.declaration import CustomFunction
from gradsharding_reducer.methods import METHODS, built_in, method_of
from gradsharding_reducer.task import DELTAS, MAX_WEIGHT

SHARDS = 64
"""More than there are threads, so that all stay busy and a bad value stops the work early."""

_ROUNDED_WEIGHT = 2**40


def round_of(
    count: int,
    method: str,
    parameters: Mapping[str, object],
    *,
    has_base: bool = False,
    function: CustomFunction | None = None,
    exclude: Sequence[object] = (),
) -> RoundSpec:
    """Describe a round over ``count`` inputs with uniform weights. Raises ResourceError.

    With a base, the inputs are deltas by default. A ``function`` has its own parameters.
    """
    usable = sorted(
        name for name, candidate in built_in().items() if has_base or not candidate.needs_base
    )
    if function is not None:
        if not has_base:
            raise ResourceError(
                f"{function} needs a base model: specify the one that training started from"
            )
    elif method not in usable:
        if isinstance(method, str) and method in built_in():
            raise ResourceError(
                f"{method} needs a base model: specify the one that training started from, or use "
                f"{', '.join(usable)}"
            )
        raise ResourceError(not_among("method", method, [*usable, "your own FILE.py"]))
    known = [parameter.name for parameter in METHODS[method].parameters]
    for name in parameters:
        if name not in known:
            raise ResourceError(
                f"{method} has no parameter {describe_value(name)}; its parameters: "
                f"{', '.join(known) or 'none'}"
            )
    limit = METHODS[method].most_updates or MAX_UPDATES
    if not 1 <= count <= limit:
        raise ResourceError(f"{method} takes 1 to {limit:,} inputs, not {count:,}")
    spec: dict[str, dict[str, object]] = {
        "updates": {"bucket": "inputs", "prefix": UPDATES, "minCount": count, "maxCount": count},
        "aggregation": {
            "method": method,
            "weighting": "Uniform",
            "invalidUpdatePolicy": "Fail",
            **parameters,
        },
        "output": {"bucket": "output", "key": "model.safetensors", "configFrom": CONFIG_FROM},
        "function": {"shards": SHARDS},
    }
    if exclude:
        spec["updates"]["tensors"] = {"exclude": list(exclude)}
    if has_base:
        spec["updates"]["content"] = DELTAS
        spec["aggregation"]["base"] = {"key": "base.safetensors"}
    if function is not None:
        spec["aggregation"]["custom"] = function.to_document()
    if method_of(method, function).vectors:  # required by the parser, but nothing is written there
        spec["output"]["statePrefix"] = "state/"
    try:
        return parse_round(
            {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "average"}, "spec": spec}
        )
    except ResourceError as error:
        message = str(error).replace("spec.updates.minCount", "the number of inputs")
        message = message.replace("spec.updates.tensors.", "")
        raise ResourceError(message.replace("spec.aggregation.", "")) from None


def method_warnings(spec: RoundSpec) -> list[ModelWarning]:
    """Warn if a single step of the method, which starts without momentum, is that of FedAvg."""
    method = spec.aggregation.implementation
    if not method.lacks_momentum(spec.aggregation.parameters, single_step=True):
        return []
    message = (
        f"{method.name} has no momentum in a single step, so it equals FedAvg: set "
        "serverLearningRate to scale the step, or run a series to build up momentum"
    )
    return [ModelWarning(WarningCode.NO_MOMENTUM, message)]


def integer_weights(weights: Sequence[object] | None, count: int, method: str) -> list[int]:
    """Convert weights to the integers that a round takes. Raises ResourceError.

    Integers are unchanged. Decimals become the smallest integers in the same ratio or, if those
    exceed 2^53, are rounded to 40 bits.
    """
    if weights is None:
        return [1] * count
    if not METHODS[method].takes_weights:
        raise ResourceError(f"{method} does not support weights: omit them")
    if len(weights) != count:
        raise ResourceError(f"got {len(weights)} weights for {count} inputs: specify one for each")
    exact = [_positive(weight) for weight in weights]
    if (scale := math.lcm(*(fraction.denominator for fraction in exact))) > 1:
        divisor = math.gcd(*(int(fraction * scale) for fraction in exact))
        exact = [fraction * scale / divisor for fraction in exact]
    if (largest := max(exact)) > MAX_WEIGHT:
        return [max(1, round(fraction / largest * _ROUNDED_WEIGHT)) for fraction in exact]
    return [int(fraction) for fraction in exact]


def _positive(weight: object) -> Fraction:
    """Read a weight as the decimal that was written, so that 0.1 is a tenth."""
    try:
        if 0 < float(str(weight)) < math.inf:
            return Fraction(str(weight))
    except ValueError:
        pass
    raise ResourceError(f"weights must be positive numbers, not {describe_value(weight)}")
