"""Give a starting strategy of either Flower API one interface."""

import copy
import logging
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from gradsharding._site.flower_apps import internals
from gradsharding._site.flower_apps.arrays import (
    from_parameters,
    from_record,
    to_parameters,
    to_record,
)
from gradsharding._site.flower_apps.instructions import EVALUATE, TRAIN
from gradsharding._site.flower_apps.internals import records
from gradsharding._site.flower_apps.project import Config
from gradsharding._site.joining.errors import SetupError
from gradsharding._site.joining.weights import Weights
from gradsharding.errors import GradsShardingError

KEEP_SERVER = "or keep running this app on Flower's server."
LEGACY_LOSS = "(loss)"
"""Names the loss that ``aggregate_evaluate`` returns beside its metrics, which may have a "loss"."""
_OTHER_ARRAYS = (
    "the strategy sends other arrays than the model, but every site downloads the model as it is. "
    f"Move that step into the ClientApp, {KEEP_SERVER}"
)


class Outcome(NamedTuple):
    """The final model, and the metrics by round of the trainers, the scorers and ``evaluate_fn``."""

    weights: Weights
    train: dict[int, Config]
    evaluate: dict[int, Config]
    server: dict[int, Config]


class StrategyRun(ABC):
    """A strategy that was about to run its rounds.

    Attributes:
        layers: The strategy, followed by those that it wraps.
        evaluates: Whether the server scores each model.
        runs_subclass: Whether a trial calls the ``aggregate_`` methods of the app's subclass.
        has_clients_model: Whether a client had to supply the initial model.
        aggregated: The metrics that the strategy has returned, by round and message type.
    """

    is_legacy: bool
    evaluates: bool
    weight_key: str
    runs_subclass = False
    has_clients_model = False
    has_own_manager = False
    arrays_key = "arrays"
    config_key = "config"

    def __init__(self, strategy: Any, arguments: Config) -> None:
        self.strategy = strategy
        self.rounds: int = arguments["num_rounds"]
        self.timeout: float | None = arguments.get("timeout")
        self.layers = [strategy]
        for layer in self.layers:
            wrapped = filter(internals.is_strategy, vars(layer).values())
            self.layers += [inner for inner in wrapped if inner not in self.layers]
        self.aggregated: dict[int, Config] = {}
        self._configs: dict[str, Any] = {}
        self._marked: dict[int, tuple[Any, Any]] = {}

    @property
    def metric_options(self) -> dict[str, str]:
        """The strategy's attributes that hold its metric functions, by message type."""
        if self.is_legacy:
            return {
                TRAIN: "fit_metrics_aggregation_fn",
                EVALUATE: "evaluate_metrics_aggregation_fn",
            }
        return {TRAIN: "train_metrics_aggr_fn", EVALUATE: "evaluate_metrics_aggr_fn"}

    @property
    def own_metric_options(self) -> list[str]:
        """Those of them for which the app has given a function."""
        given = filter(self.option, self.metric_options.values())
        return [name for name in given if not is_flowers(self.option(name))]

    @property
    def aggregates_metrics(self) -> bool:
        """Whether a trial passes the sites' metrics to code of the app."""
        return self.runs_subclass or bool(self.own_metric_options)

    def mark(self) -> None:
        """Remember the configs and the strategy's attributes, with the plain containers in them.

        A copy of the strategy would not do: it may hold files, and share a dict with ``main()``.
        """
        values: list[Any] = [self._configs, *map(vars, self.layers)]
        for value in values:
            if id(value) in self._marked:
                continue
            if type(value) in (dict, defaultdict, records.ConfigRecord):
                self._marked[id(value)] = (value, dict(value))
                values += value.values()
            elif type(value) in (list, set):
                self._marked[id(value)] = (value, list(value))
                values += value

    def rewind(self) -> None:
        """Undo the changes to those since ``mark``, such as a halved learning rate."""
        for container, content in self._marked.values():
            container.clear()
            fill = container.extend if isinstance(container, list) else container.update
            fill(content)

    def option(self, name: str, default: Any = None) -> Any:
        """Read an attribute of the strategy, or of one that it wraps."""
        found = (getattr(layer, name) for layer in self.layers if hasattr(layer, name))
        return next(found, default)

    @abstractmethod
    def initial_weights(self) -> Weights:
        """Return the app's initial model, which is empty if it has none."""

    @abstractmethod
    def start_from(self, weights: Weights) -> None:
        """Replace the model with which the strategy configures its rounds."""

    @abstractmethod
    def configs(self, kind: str, number: int) -> list[Config]:
        """Have the strategy configure a round, and return each sampled node's config."""

    @abstractmethod
    def evaluate(self, number: int, weights: Weights) -> Config | None:
        """Call ``evaluate_fn`` for the model of a round."""

    @abstractmethod
    def result(self, outcome: Outcome) -> Any:
        """Return what Flower would have returned after the last round."""


class MessageRun(StrategyRun):
    """A call of ``Strategy.start``."""

    is_legacy = False

    def __init__(self, strategy: Any, arguments: Config) -> None:
        if not {"grid", "initial_arrays", "num_rounds"} <= arguments.keys():
            raise SetupError(
                f"{type(strategy).__name__}.start runs its own rounds with its own arguments. "
                f"Give it the arguments of Strategy.start, {KEEP_SERVER}"
            )
        if arguments.get("should_stop") is not None:
            raise SetupError(
                "the ServerApp passes should_stop to start(), but a series would run all its rounds "
                f"without asking it. Remove that argument, {KEEP_SERVER}"
            )
        super().__init__(strategy, arguments)
        self.weight_key = self.option("weighted_by_key", "num-examples")
        self._grid = arguments["grid"]
        self._arrays = arguments["initial_arrays"]
        self._evaluate = arguments.get("evaluate_fn")
        self.evaluates = self._evaluate is not None
        # As in Flower, a strategy's changes to these last from round to round.
        for kind in (TRAIN, EVALUATE):
            config = arguments.get(f"{kind}_config")
            self._configs[kind] = records.ConfigRecord() if config is None else config

    def initial_weights(self) -> Weights:
        return from_record(self._arrays)

    def start_from(self, weights: Weights) -> None:
        self._arrays = to_record(weights)

    def configs(self, kind: str, number: int) -> list[Config]:
        strategy = self.strategy
        configure = strategy.configure_train if kind == TRAIN else strategy.configure_evaluate
        model = _data_of(self._arrays)
        messages = list(configure(number, self._arrays, self._configs[kind], self._grid))
        # Flower's own strategies send one object to all nodes, of which there may be a thousand.
        distinct = {(id(message.content), message.metadata.message_type) for message in messages}
        if len(distinct) == 1:
            return [self._config_of(messages[0], kind, model)] * len(messages)
        return [self._config_of(message, kind, model) for message in messages]

    def _config_of(self, message: Any, kind: str, model: dict[str, bytes]) -> Config:
        sent_kind = message.metadata.message_type
        if sent_kind.removesuffix(".default") != kind:
            raise SetupError(
                f"the strategy sends the custom message type {sent_kind!r}, but a round sends only "
                f"'train' and 'evaluate'. Choose the action by a config value, {KEEP_SERVER}"
            )
        content = message.content
        has_others = len(content.config_records) > 1 or len(content.metric_records) > 0
        if len(content.array_records) != 1 or has_others:
            raise SetupError(
                f"the strategy sends the records {', '.join(content)}, but a round carries one "
                f"ArrayRecord and one ConfigRecord. Merge them, {KEEP_SERVER}"
            )
        self.arrays_key = next(iter(content.array_records))
        self.config_key = next(iter(content.config_records), self.config_key)
        if _data_of(content[self.arrays_key]) != model:
            raise SetupError(_OTHER_ARRAYS)
        return copy.deepcopy(dict(content.get(self.config_key, {})))

    def evaluate(self, number: int, weights: Weights) -> Config | None:
        assert self._evaluate is not None
        metrics = self._evaluate(number, to_record(weights))
        return None if metrics is None else dict(metrics)

    def result(self, outcome: Outcome) -> Any:
        return internals.Result(
            arrays=to_record(outcome.weights),
            train_metrics_clientapp=_metric_records(outcome.train),
            evaluate_metrics_clientapp=_metric_records(outcome.evaluate),
            evaluate_metrics_serverapp=_metric_records(outcome.server),
        )


class LegacyRun(StrategyRun):
    """A call of ``Server.fit``, for an app with a ``server_fn`` and a ``NumPyClient``."""

    is_legacy = True
    weight_key = internals.LEGACY_WEIGHT

    def __init__(self, server: Any, arguments: Config) -> None:
        if type(server) is not internals.Server:
            raise SetupError(
                f"the app's own server class {type(server).__name__} would not run. "
                f"Return only a strategy from server_fn, {KEEP_SERVER}"
            )
        super().__init__(server.strategy, arguments)
        self._server = server
        self.has_own_manager = not is_flowers(type(server.client_manager()))
        self._started = time.monotonic()
        has_own_method = not is_flowers(self.strategy.evaluate)
        self.evaluates = has_own_method or self.option("evaluate_fn") is not None

    def clients(self) -> dict[int, Any]:
        """Return each node's ``ClientProxy``, by its ID."""
        return {client.node_id: client for client in self._server.client_manager().all().values()}

    def initial_weights(self) -> Weights:
        parameters = self.strategy.initialize_parameters(self._server.client_manager())
        if parameters is not None:
            self._server.parameters = parameters
        return from_parameters(self._server.parameters)

    def start_from(self, weights: Weights) -> None:
        self._server.parameters = to_parameters(weights)

    def configs(self, kind: str, number: int) -> list[Config]:
        strategy = self.strategy
        configure = strategy.configure_fit if kind == TRAIN else strategy.configure_evaluate
        model = list(self._server.parameters.tensors)
        sent = configure(number, self._server.parameters, self._server.client_manager())
        configs = []
        for _, instruction in sent or ():
            if instruction.parameters.tensors != model:
                raise SetupError(_OTHER_ARRAYS)
            configs.append(dict(records.ConfigRecord(instruction.config)))  # checks the types
        return configs

    def evaluate(self, number: int, weights: Weights) -> Config | None:
        result = self.strategy.evaluate(number, to_parameters(weights))
        if result is None:
            return None
        loss, metrics = result
        return {**metrics, "loss": loss}

    def result(self, outcome: Outcome) -> Any:
        self._server.parameters = to_parameters(outcome.weights)
        history = internals.History()
        for number, metrics in outcome.train.items():
            history.add_metrics_distributed_fit(number, metrics)
        for number, metrics in outcome.evaluate.items():
            loss = metrics.pop(LEGACY_LOSS if LEGACY_LOSS in metrics else "loss", None)
            history.add_loss_distributed(number, loss)
            history.add_metrics_distributed(number, metrics)
        for number, metrics in outcome.server.items():
            history.add_loss_centralized(number, metrics.pop("loss"))
            history.add_metrics_centralized(number, metrics)
        return history, time.monotonic() - self._started


def is_flowers(definition: object) -> bool:
    """Check whether a class or function is Flower's own, and not the app's."""
    return str(getattr(definition, "__module__", "")).startswith("flwr.")


@contextmanager
def asking_strategy() -> Iterator[None]:
    """Report the app's exceptions as SetupError, and hide Flower's log of samples that are not used."""
    logger = logging.getLogger("flwr")
    level = logger.level
    logger.setLevel(logging.WARNING)
    try:
        yield
    except GradsShardingError:
        raise
    except (Exception, SystemExit) as error:
        raise SetupError(
            f"the strategy raised {type(error).__name__} when it was asked for its model and the "
            f"configs of all rounds, before its start() or any round had run: {error}"
        ) from error
    finally:
        logger.setLevel(level)


def _data_of(record: Any) -> dict[str, bytes]:
    return {name: array.data for name, array in record.items()}


def _metric_records(by_round: dict[int, Config]) -> dict[int, Any]:
    converted = {}
    for number, metrics in by_round.items():
        try:
            converted[number] = records.MetricRecord(metrics)
        except (
            TypeError
        ):  # Flower passes on whatever evaluate_fn returns, such as a dict with text.
            converted[number] = metrics
    return converted
