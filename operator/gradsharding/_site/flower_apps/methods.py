"""Choose the aggregation method that computes what a strategy would."""

from typing import Any

from gradsharding._site.flower_apps import internals
from gradsharding._site.flower_apps.project import Config
from gradsharding._site.flower_apps.strategies import KEEP_SERVER, StrategyRun, is_flowers
from gradsharding._site.joining.errors import SetupError
from gradsharding_reducer.methods import METHODS, built_in

_AS_FEDAVG = ("FedProx", "FedOpt", "FaultTolerantFedAvg")
"""FedProx only adds a config value, and the other two inherit or repeat the weighted mean."""
_ATTRIBUTES = {
    "serverLearningRate": ("server_learning_rate", "eta"),
    "serverMomentum": ("server_momentum",),
    "beta": ("beta",),
    "beta1": ("beta_1",),
    "beta2": ("beta_2",),
    "tau": ("tau",),
    "byzantine": ("num_malicious_nodes", "num_malicious_clients"),
    "keep": ("num_nodes_to_select", "num_clients_to_keep"),
}
"""The strategy's attribute for each of our parameters. Defaults differ between Flower's APIs."""


def choose_method(run: StrategyRun, given: str | None, is_trial: bool) -> tuple[str, Config]:
    """Return the method, which is ``given`` if that is set, and its parameters. Raises SetupError."""
    for layer in run.layers:
        _check_replaceable(layer)
    nearest = _nearest_method(run.layers[-1])
    method = given or _equal_method(run, nearest, is_trial)
    if method != nearest:
        return method, {}
    parameters = {}
    for parameter in METHODS[method].parameters:
        for attribute in _ATTRIBUTES.get(parameter.name, ()):
            if (value := run.option(attribute)) is not None:
                parameters[parameter.name] = value
    return method, parameters


def has_own_code(strategy: Any) -> bool:
    """Check whether the app has subclassed a strategy, or replaced its aggregation."""
    return _is_patched(strategy) or not is_flowers(type(strategy))


def flowers_base(strategy: Any) -> type:
    """Return the class of Flower's that a strategy is or extends, or else ``object``."""
    return next(filter(is_flowers, type(strategy).__mro__), object)


def method_attributes(run: StrategyRun) -> list[object]:
    """Return the current values of the attributes by which a stateless strategy aggregates."""
    parameters = METHODS[_nearest_method(run.strategy) or "FedAvg"].parameters
    names = [name for parameter in parameters for name in _ATTRIBUTES.get(parameter.name, ())]
    return [run.option(name) for name in (*names, "weighted_by_key")]


def needs_method(reason: str, nearest: str | None) -> SetupError:
    """Return the error for a strategy that runs only if the user accepts a replacement."""
    return SetupError(
        f"{reason}. Its aggregation, logging and checkpoints will not run. To go on without them, "
        f"pass --method {nearest or 'FedAvg'}, or --method FILE.py with your own function."
    )


def _is_patched(strategy: Any) -> bool:
    return not {"aggregate_train", "aggregate_fit"}.isdisjoint(vars(strategy))


def _check_replaceable(strategy: Any) -> None:
    for base in type(strategy).__mro__:
        name = base.__name__
        if name.startswith(("DifferentialPrivacy", "DPFedAvg")):
            raise SetupError(
                f"{name} protects the sites' privacy on Flower's server, and no --method would keep "
                "that protection. Remove the wrapper and its mod, and set aggregation.clipping, "
                "aggregation.noise and, for any statistics, aggregation.buffers in the series "
                f"file, {KEEP_SERVER}"
            )
        if name.startswith("FedXgb"):
            raise SetupError(
                f"{name} combines decision trees, but every --method needs arrays of fixed shapes. "
                "Keep running this app on Flower's server."
            )


def _nearest_method(strategy: Any) -> str | None:
    """Name our method for the class of Flower's that a strategy is or extends."""
    name = flowers_base(strategy).__name__
    if name in _AS_FEDAVG:
        return "FedAvg"
    if name == "Krum" and getattr(strategy, "num_clients_to_keep", 0) > 0:
        return "MultiKrum"
    return name if name in built_in() else None


def _subclass_obstacle(run: StrategyRun, nearest: str | None, is_trial: bool) -> str | None:
    """Say why the app's own strategy cannot run around one of our methods."""
    strategy = run.strategy
    base = flowers_base(strategy)
    bases = filter(is_flowers, type(strategy).__mro__)
    has_one_base = all(issubclass(base, other) for other in bases)
    if not is_trial:
        return "which only simulate can run"
    if nearest is None or not has_one_base or len(run.layers) > 1 or _is_patched(strategy):
        return "and is not just a subclass of a strategy that has a built-in method"
    if METHODS[nearest].vectors:
        return f"and its base class {base.__name__} keeps state between rounds"
    if internals.has_own_loop(strategy):
        return "and its start() runs the rounds itself"
    return None


def _equal_method(run: StrategyRun, nearest: str | None, is_trial: bool) -> str:
    strategy = run.strategy
    name = type(strategy).__name__
    # Bulyan takes the function with which it selects updates.
    rule = getattr(strategy, "selection_rule", None)
    if has_own_code(strategy) and (obstacle := _subclass_obstacle(run, nearest, is_trial)):
        reason = f"the strategy {name} has the app's own code, {obstacle}"
    elif nearest is None or (rule is not None and not is_flowers(rule)):
        reason = f"no built-in method computes what this {name} does"
    elif nearest == "FedAdam":
        reason = "Flower's FedAdam corrects its bias and ours does not, so the models would differ"
    elif hasattr(strategy, "first_aggregation_rule"):
        reason = "the legacy Bulyan selects updates one by one, and ours selects them all at once"
    else:
        return nearest
    raise needs_method(reason, nearest)
