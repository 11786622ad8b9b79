"""Recompute the models from what the sites trained, with NumPy and no product code.

``attendance`` says which updates arrived in time, and the manifest must agree. The starting model,
the weights, the staleness and the optimizer's state are all derived here.
"""

import numpy as np

ROUNDING = 1e-4
QUANTIZATION = {"Int8": 4 / 127, "Int4": 4 / 7}
"""Deltas lie within ±1. Updates, patches and their two residuals each cost up to one level."""

INT1_ERROR = 1.4
"""Each of two encodings multiplies the squared norm by π/2, so the error is 1.21 of the step."""

INT1_BIAS = 0.2
"""The error is nearly orthogonal to the step. It shortens FedAdam's, by raising the variance."""

MIN_QUANTIZED = 4096


def wrong_models(ledger):
    """Yield a message for each fault in the rounds that count."""
    aggregation = ledger.specs[0]["template"]["aggregation"]
    states = {}
    for number in ledger.counted:
        if faults := list(_wrong_updates(ledger, number)):
            yield from faults
            return
        source = ledger.before(number)
        # ``retention`` checks that a state is not deleted too early.
        if number in ledger.lost_states and not ledger.manifests[number].get("state_before"):
            source = None
        if source and _function_name(ledger, source) != _function_name(ledger, number):
            source = None
        for name in sorted(ledger.models[0]):
            change = _mean_delta(ledger, number, name)
            state = states.get((source, name), (0.0, 0.0))
            step, states[number, name] = _optimize(aggregation, number, change, *state)
            if not _matches(ledger, number, name, step):
                yield f"the tensor {name} of model {number} differs from the oracle's"


def _function_name(ledger, number):
    return ledger.manifests[number].get("method", {}).get("custom", {}).get("function")


def _wrong_updates(ledger, number):
    expected = sorted((one.site, one.round) for one in ledger.participants(number))
    claimed = sorted((one.site, one.round) for one in ledger.claimed_participants(number))
    if claimed != expected:
        yield f"round {number} uses the updates {claimed} instead of {expected}"
    if len(expected) < ledger.current_quorum:
        yield f"round {number} succeeds below its quorum"
    ancestors = ledger.ancestors(number)
    used = {(one.site, one.round) for other in ancestors[:-1] for one in ledger.participants(other)}
    for training in ledger.participants(number):
        update = (training.site, training.round)
        if update in used:
            yield f"round {number} uses the update {update} again"
        if training.base != max(other for other in ancestors if other < training.round):
            yield f"round {number} uses an update that was trained on model {training.base}"
        if number - training.round > ledger.max_staleness:
            yield f"round {number} uses the expired update {update}"


def _mean_delta(ledger, number, name):
    exponent = ledger.specs[0].get("lateUpdates", {}).get("exponent", 0)
    trainings = ledger.participants(number)
    total = 0.0
    for training in trainings:
        staleness = ledger.ancestors(number).index(training.base)
        discount = (1 + staleness) ** -exponent
        total += training.weight * discount * training.delta[name].astype(np.float64)
    return total / sum(training.weight for training in trainings)


def _optimize(aggregation, number, change, momentum, variance):
    """Return the step at a learning rate of 1, and the new state."""
    match aggregation:
        case {"method": "FedAvgM", "serverMomentum": beta}:
            momentum = beta * momentum + change
            return momentum, (momentum, variance)
        case {"method": "FedAdam", "beta1": beta1, "beta2": beta2, "tau": tau}:
            momentum = beta1 * momentum + (1 - beta1) * change
            variance = beta2 * variance + (1 - beta2) * change**2
            return momentum / (np.sqrt(variance) + tau), (momentum, variance)
        case {"method": "Custom"}:  # the function of test_custom_method.py
            momentum = momentum / 2 + change
            return momentum / number, (momentum, variance)
    return change, (momentum, variance)


def _matches(ledger, number, name, step):
    """A round may start again after an edit, so the rate of any of its starts is right."""
    rates = {one["aggregation"].get("serverLearningRate", 1) for one in ledger.templates[number]}
    actual = ledger.models[number][name] - ledger.models[ledger.before(number)][name]
    tolerance = ROUNDING
    if actual.size >= MIN_QUANTIZED:
        compression = ledger.specs[0]["compression"]
        if compression == "Int1":
            return any(_is_noisy_copy(actual, rate * step) for rate in rates)
        tolerance = QUANTIZATION[compression]
    return any(np.abs(actual - rate * step).max() <= tolerance for rate in rates)


def _is_noisy_copy(actual, step):
    """Int1 bounds no single value, so limit the error's length, and its share along the step."""
    error = actual - step
    is_short = np.linalg.norm(error) <= INT1_ERROR * np.linalg.norm(step)
    return is_short and abs(error @ step) <= INT1_BIAS * (step @ step)
