"""Pass a finished round's replies to the app's metric functions, or to its strategy subclass.

A subclass never decides the model. Its base class is made to return the round's model, and the
subclass must return exactly that: no tolerance could tell a small change from rounding.
"""

from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np

from gradsharding._site.flower_apps import internals
from gradsharding._site.flower_apps.arrays import (
    from_parameters,
    from_record,
    to_parameters,
    to_record,
)
from gradsharding._site.flower_apps.instructions import EVALUATE, TRAIN, node_id
from gradsharding._site.flower_apps.methods import flowers_base, method_attributes
from gradsharding._site.flower_apps.project import Config
from gradsharding._site.flower_apps.replies import Replies
from gradsharding._site.flower_apps.strategies import (
    LEGACY_LOSS,
    LegacyRun,
    StrategyRun,
    is_flowers,
)
from gradsharding._site.joining.weights import Weights
from gradsharding.formats import quoted


class ModelChanged(Exception):
    """The subclass has not returned the round's model. The message says what it returned."""


class Aggregator:
    """Calls the app's code as Flower's server would."""

    def __init__(self, run: StrategyRun, warn: Callable[[str], None]) -> None:
        self._run = run
        self._warn = warn
        self._attributes = method_attributes(run)
        if run.runs_subclass:
            empty = dict if run.is_legacy else internals.records.MetricRecord
            for option in run.own_metric_options:
                guarded = partial(self._guarded, option, run.option(option), empty)
                setattr(run.strategy, option, guarded)

    def metrics(self, kind: str, replies: Replies, unchosen: Collection[str] = ()) -> Config | None:
        """Return the result of the metric function alone, or None if there is none."""
        run = self._run
        option = run.metric_options[kind]
        function = run.option(option)
        if function is None or not replies:
            return None
        if is_flowers(function) and len(set(map(_metric_names, replies.values()))) > 1:
            return None  # Flower's mean would count a missing metric as 0.
        results = self._results(kind, 0, replies)

        def compute() -> Config:
            metrics = dict(self._apply(function, results, unchosen) or {})
            if run.is_legacy and kind == EVALUATE:
                total = sum(result.num_examples * result.loss for _, result in results)
                metrics[LEGACY_LOSS] = total / sum(result.num_examples for _, result in results)
            return metrics

        computed: Config | None = self._guarded(option, compute, lambda: None)
        return computed

    def train(
        self, number: int, replies: Replies, unchosen: Collection[str], model: Weights
    ) -> Config | None:
        """Return the subclass's metrics. Raises ModelChanged, and whatever the subclass does."""
        run = self._run
        name = "aggregate_fit" if run.is_legacy else "aggregate_train"
        base = flowers_base(run.strategy)
        original = getattr(base, name)
        given = self._results(TRAIN, number, replies)
        inputs = self._inputs(given)

        def aggregate_fit(strategy: Any, server_round: int, results: Any, failures: Any) -> Any:
            if not is_unchanged(strategy, results) or failures:
                return original(strategy, server_round, results, failures)
            function = strategy.fit_metrics_aggregation_fn
            metrics = self._apply(function, results, unchosen) if function else {}
            return to_parameters(model), metrics

        def aggregate_train(strategy: Any, server_round: int, replies: Any) -> Any:
            valid = internals.valid_replies(strategy, replies)
            if not is_unchanged(strategy, valid):
                return original(strategy, server_round, valid)
            return to_record(model), self._apply(strategy.train_metrics_aggr_fn, valid, unchosen)

        def is_unchanged(strategy: Any, results: list[Any]) -> bool:
            is_same = strategy is run.strategy and method_attributes(run) == self._attributes
            return is_same and self._inputs(results) == inputs

        if run.is_legacy:
            with patch.object(base, name, aggregate_fit):
                arrays, metrics = run.strategy.aggregate_fit(number, given, [])
        else:
            with patch.object(base, name, aggregate_train):
                arrays, metrics = run.strategy.aggregate_train(number, given)
        if arrays is None:
            raise ModelChanged("no model")
        _require_equal(from_parameters(arrays) if run.is_legacy else from_record(arrays), model)
        return None if metrics is None else dict(metrics)

    def evaluate(self, number: int, replies: Replies) -> Config | None:
        """Return the metrics of the subclass's ``aggregate_evaluate``, which may raise anything."""
        strategy = self._run.strategy
        results = self._results(EVALUATE, number, replies)
        if not self._run.is_legacy:
            metrics = strategy.aggregate_evaluate(number, results)
            return None if metrics is None else dict(metrics)
        if not results:
            return None
        loss, metrics = strategy.aggregate_evaluate(number, results, [])
        return None if loss is None else {**metrics, LEGACY_LOSS: loss}

    def _results(self, kind: str, number: int, replies: Replies) -> list[Any]:
        """Convert replies to messages, or to the legacy API's pairs of a client and a result."""
        nodes = [(node_id(site), reply) for site, reply in replies.items()]
        if not isinstance(self._run, LegacyRun):
            return [internals.new_reply(reply, kind, node, number) for node, reply in nodes]
        clients = self._run.clients() if self._run.runs_subclass else {}
        return [(clients.get(node), internals.legacy_result(reply, kind)) for node, reply in nodes]

    def _inputs(self, results: list[Any]) -> Counter[object]:
        """Return what decides the aggregate. It refers to the arrays' bytes, and copies none."""
        if self._run.is_legacy:
            return Counter((fit.num_examples, *fit.parameters.tensors) for _, fit in results)
        return Counter(_input_of(reply.content, self._run.weight_key) for reply in results)

    def _apply(self, function: Any, results: list[Any], unchosen: Collection[str]) -> Any:
        if self._run.is_legacy:
            return function([(result.num_examples, result.metrics) for _, result in results])
        # Only in this API do Krum and Bulyan leave out the metrics of the updates that they drop.
        dropped = set(map(node_id, unchosen))
        chosen = [reply.content for reply in results if reply.metadata.src_node_id not in dropped]
        return function(chosen, self._run.weight_key)

    def _guarded(self, option: str, function: Any, default: Any, *arguments: object) -> Any:
        try:
            return function(*arguments)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - a metric must not cost the trial
            instead = "no metrics" if self._run.runs_subclass else "each metric's mean"
            self._warn(f"{option} raised {error!r}, so the app gets {instead} instead")
            return default()


def _input_of(reply: Any, weight_key: str) -> tuple[object, ...]:
    weights = [record.get(weight_key) for record in reply.metric_records.values()]
    records = reply.array_records.values()
    arrays = [(name, array.data) for record in records for name, array in record.items()]
    return (*weights, *arrays)


def _metric_names(reply: Any) -> frozenset[str]:
    return frozenset(name for record in reply.metric_records.values() for name in record)


def _require_equal(returned: Weights, model: Weights) -> None:
    for name in model | returned:
        is_shared = name in model and name in returned
        if not is_shared or not np.array_equal(returned[name], model[name], equal_nan=True):
            raise ModelChanged(f"a model that differs from the round's in the array {quoted(name)}")
