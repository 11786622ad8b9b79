"""Turn a strategy into the settings of a series, and tell the user what differs from Flower."""

import math
import os
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from gradsharding._shared.text import format_bytes
from gradsharding._site.flower_apps.initial_model import (
    MODEL_FILE,
    read_given_model,
    require_buffers,
)
from gradsharding._site.flower_apps.instructions import (
    EVALUATE,
    TRAIN,
    Instructions,
    are_unnamed,
    node_id,
    with_settings,
)
from gradsharding._site.flower_apps.internals import SERVER_NODE
from gradsharding._site.flower_apps.methods import choose_method, has_own_code, needs_method
from gradsharding._site.flower_apps.project import Config, spell_config
from gradsharding._site.flower_apps.strategies import (
    KEEP_SERVER,
    StrategyRun,
    asking_strategy,
    is_flowers,
)
from gradsharding._site.joining.errors import SetupError
from gradsharding._site.joining.weights import Weights, as_arrays, write_weights
from gradsharding.api.series_template import SeriesTemplate
from gradsharding_reducer.methods import METHODS

Row = tuple[str, str]

_MINIMUMS = (
    "min_available_nodes",
    "min_train_nodes",
    "min_evaluate_nodes",
    "min_available_clients",
    "min_fit_clients",
    "min_evaluate_clients",
)
_CONFIGURING = ("configure_train", "configure_fit", "configure_evaluate")
_AGGREGATING = ("aggregate_train", "aggregate_fit", "aggregate_evaluate")
_MAX_REPLY_BYTES = 2_000_000_000
"""A reply is kept as one Protobuf message, which must be smaller than 2 GiB."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """The command-line options that affect the translation.

    Attributes:
        series: The settings from the flags and their defaults.
        given: Which of ``rounds``, ``method`` and ``deadline`` override the app's.
        model: Replaces the app's initial model.
        ask_client: Returns a client's initial model. Only a trial has clients to ask.
    """

    series: SeriesTemplate
    given: frozenset[str]
    model: Path | None
    is_secure: bool
    ask_client: Callable[[], Weights] | None = None

    @property
    def sites(self) -> int:
        """The number of sites that may train."""
        return self.series.clients or len(self.series.members or ())

    @property
    def node_ids(self) -> list[int]:
        """The result of ``get_node_ids()``. Without members, the sites' IDs are not known."""
        if self.series.members is None:
            return [SERVER_NODE + 1 + index for index in range(self.sites)]
        return [node_id(name) for name in self.series.members]

    @property
    def is_trial(self) -> bool:
        """Whether the command is ``simulate``, in which the ServerApp runs to its end."""
        return self.ask_client is not None


def translate(run: StrategyRun, request: Request, folder: Path) -> tuple[SeriesTemplate, list[Row]]:
    """Write the initial model into a folder, and return the series and its description.

    Raises SetupError if the app does not fit, and UpdateError if its arrays cannot be stored.
    """
    series = _with_strategy(run, request)
    run.runs_subclass = has_own_code(run.strategy) and "method" not in request.given
    notes = list(_lower_minimums(run, request.sites))
    weights = _initial_weights(run, request)
    if series.method in METHODS:
        if METHODS[series.method].vectors:
            require_buffers(list(weights), series.buffers, series.method)
    elif ".py" in series.method:
        require_buffers(list(weights), series.buffers, "a custom method")
    run.mark()
    instructions, counts = _record_rounds(run, max(1, series.rounds), list(weights))
    series = _with_sites(series, run, request, counts)
    if run.runs_subclass:
        _require_memory(run, series, request, weights)
    write_weights(folder / MODEL_FILE, weights, 1)
    instructions.write(folder)
    notes += _differences(series, request, counts, weights)
    rows = list(_summary(series, run, request, instructions))
    rows += _own_code(run, request)
    rows += [("does not run", part) for part in _left_out(series, run, request, counts)]
    rows += [("note", note) for note in notes]
    return series, rows


def _with_strategy(run: StrategyRun, request: Request) -> SeriesTemplate:
    series = request.series
    given = series.method if "method" in request.given else None
    method, parameters = choose_method(run, given, request.is_trial)
    series = replace(series, method=method, parameters={**parameters, **series.parameters})
    if "rounds" not in request.given:
        if type(run.rounds) is not int or run.rounds < 1:
            raise SetupError(
                f"the app asks for {run.rounds!r} rounds: correct it, or pass --rounds."
            )
        series = replace(series, rounds=run.rounds)
    # A trial's sites take turns, so a time limit that was meant for one would drop the last ones.
    takes_timeout = not request.is_trial and "deadline" not in request.given
    if takes_timeout and run.timeout and math.isfinite(run.timeout):
        series = replace(series, deadline_seconds=math.ceil(run.timeout))
    return series


def _lower_minimums(run: StrategyRun, sites: int) -> Iterator[str]:
    """Keep the strategy from waiting for nodes that never come, and yield a note on each change."""
    for layer in run.layers:
        for name in _MINIMUMS:
            if (minimum := getattr(layer, name, 0)) > sites:
                setattr(layer, name, sites)
                yield f"{name} is {minimum}, but the series runs with {sites}"


def _initial_weights(run: StrategyRun, request: Request) -> Weights:
    with asking_strategy():
        weights = run.initial_weights()
    if request.model is not None:
        weights = read_given_model(request.model, weights, run.is_legacy)
        run.start_from(weights)
    elif not weights and run.is_legacy and request.ask_client is not None:
        weights = request.ask_client()
        run.has_clients_model = True
        run.start_from(weights)
    if not weights:
        raise SetupError(
            "the strategy has no initial parameters. Give it some, or pass a MODEL, such as the "
            'file that numpy.savez("model.npz", *client.get_parameters({})) writes.'
        )
    return as_arrays(weights, "the app's initial model")


def _record_rounds(
    run: StrategyRun, rounds: int, names: list[str]
) -> tuple[Instructions, dict[str, set[int]]]:
    """Return what the strategy would send, and the sizes of its samples by message type."""
    configs: dict[str, list[Config | None]] = {TRAIN: [], EVALUATE: []}
    counts: dict[str, set[int]] = {TRAIN: set(), EVALUATE: set()}
    for number in range(1, rounds + 1):
        for kind in (TRAIN, EVALUATE):
            with asking_strategy():
                sent = run.configs(kind, number)
            if any(config != sent[0] for config in sent):
                raise SetupError(
                    f"the strategy gives each site its own {kind} config in round {number}, but a "
                    f"round has one for all. Set such values with --node-config, {KEEP_SERVER}"
                )
            if sent:
                counts[kind].add(len(sent))
            elif kind == TRAIN:
                raise SetupError(
                    f"the strategy trains no site in round {number}, but every round needs "
                    f"updates. Raise its fraction of training nodes, {KEEP_SERVER}"
                )
            configs[kind].append(sent[0] if sent else None)
    instructions = Instructions(
        run_id=secrets.token_hex(8),
        names=names,
        is_legacy=run.is_legacy,
        arrays_key=run.arrays_key,
        config_key=run.config_key,
        weight_key=run.weight_key,
        train=configs[TRAIN],
        evaluate=configs[EVALUATE],
    )
    return instructions, counts


def _with_sites(
    series: SeriesTemplate, run: StrategyRun, request: Request, counts: dict[str, set[int]]
) -> SeriesTemplate:
    """Set who trains and who scores. Both need named members."""
    if series.members is None:
        return series
    sampled = max(counts[TRAIN])
    if series.sample is None and sampled < request.sites and not request.is_secure:
        series = replace(series, sample=sampled)
    elif series.sample == request.sites:
        series = replace(series, sample=None)
    if series.min_clients is None and not run.option("accept_failures", True):
        series = replace(series, min_clients=series.sample or request.sites)
    if request.is_secure and not request.is_trial:
        return series  # Scores are not masked, so real sites are asked only with --evaluation.
    scores = bool(counts[EVALUATE]) or (run.evaluates and request.is_trial)
    if scores and not series.evaluators:
        return replace(series, has_evaluation=True)
    return series


def _require_memory(
    run: StrategyRun, series: SeriesTemplate, request: Request, weights: Weights
) -> None:
    """Raise SetupError unless a round's replies leave half of the memory to the workers."""
    size = sum(array.nbytes for array in weights.values())
    count = series.sample or request.sites
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    if size > min(_MAX_REPLY_BYTES, memory / 2 / count):
        reason = (
            f"the strategy {type(run.strategy).__name__} would hold {count} replies of "
            f"{format_bytes(size)}, but each may have 2 GB, and all together half of the memory"
        )
        raise needs_method(reason, series.method)


def _summary(
    series: SeriesTemplate, run: StrategyRun, request: Request, instructions: Instructions
) -> Iterator[Row]:
    method = f"{series.method} {spell_config(series.parameters)}".strip()
    yield "method", f"{method}, for the strategy {type(run.strategy).__name__}"
    per_round = series.sample or request.sites
    yield "rounds", f"{series.rounds}, each with {per_round} of {request.sites} sites"
    if not request.is_trial:
        default = "a majority" if series.members else "all"
        needed = f"{series.min_clients or default} of its sites"
        yield "deadline", f"{series.deadline_seconds} s, by which a round needs {needed}"
    yield "arrays", f"{len(instructions.names)}, from {request.model or 'the app'}"
    for kind in (TRAIN, EVALUATE):
        if (config := instructions.config(kind, 1)) is not None:
            spelled = spell_config(with_settings(config, series.trainer_settings))
            yield f"{kind} config", f"{spelled or 'empty'} in round 1"
    if run.evaluates and request.is_trial:
        yield "evaluate_fn", "scores every model; reports show its metrics as server_NAME"


def _overridden(run: StrategyRun, *names: str) -> list[str]:
    methods = {name: getattr(run.strategy, name, None) for name in names}
    return [name for name, method in methods.items() if callable(method) and not is_flowers(method)]


def _own_code(run: StrategyRun, request: Request) -> Iterator[Row]:
    """Name the strategy's methods that run, since one may rely on another that does not."""
    running = _overridden(run, "initialize_parameters", *_CONFIGURING)
    aggregating = _overridden(run, *_AGGREGATING)
    if run.runs_subclass:
        running += aggregating
    if request.is_trial:
        running += _overridden(run, "evaluate") if run.is_legacy else []
        running += run.own_metric_options
    if running:
        yield "runs", f"the strategy's {', '.join(running)}"
    if "evaluate" in running and aggregating and not run.runs_subclass:
        risk = "a model that it takes from the strategy's attributes is untrained"
        yield "warning", f"evaluate runs without {' and '.join(aggregating)}, so {risk}"


def _left_out(
    series: SeriesTemplate, run: StrategyRun, request: Request, counts: dict[str, set[int]]
) -> Iterator[str]:
    name = type(run.strategy).__name__
    if run.runs_subclass:
        if _overridden(run, *_CONFIGURING):
            yield f"any choice of sites by {name}; the series draws its own samples"
    elif has_own_code(run.strategy):
        yield f"the aggregation, choice of sites, logging and checkpoints of {name}"
    elif "method" in request.given:
        yield f"the aggregation of Flower's {name}, which --method replaces"
    if run.has_own_manager:
        yield "the choice of sites by the app's ClientManager; any member may train"
    if counts[EVALUATE] and not (series.has_evaluation or series.evaluators):
        needed = "--evaluation, because scores are not masked" if series.members else "--members"
        yield f"the clients' evaluation, which needs {needed}"
    if not request.is_trial:
        for option in run.own_metric_options:
            yield f"{option}; each numeric metric gets its weighted mean"
        if run.evaluates:
            yield "evaluate_fn; to score the models centrally, use --evaluators and join --test"
        yield "whatever the ServerApp does after its strategy, such as saving the model"


def _differences(
    series: SeriesTemplate, request: Request, counts: dict[str, set[int]], weights: Weights
) -> Iterator[str]:
    per_round = series.sample or request.sites
    for kind in (TRAIN, EVALUATE) if series.has_evaluation else (TRAIN,):
        if counts[kind] - {per_round}:
            sizes = " or ".join(map(str, sorted(counts[kind])))
            yield f"{per_round} sites {kind} in each round, where the strategy would ask {sizes}"
    if request.is_secure:
        yield "secure rounds weight the sites as the series file says, not by their replies"
    if any(array.dtype.kind in "iu" for array in weights.values()):
        yield "integer arrays stay integers, where Flower turns them into floats"
    if are_unnamed(weights) and series.buffers is None:
        yield "the arrays have no names: with compression or noise, give any statistics in --buffers"
