"""Send one message to a ClientApp, and read its reply."""

import re
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from typing import Any

from gradsharding._site.flower_apps import internals
from gradsharding._site.flower_apps.arrays import from_record
from gradsharding._site.flower_apps.instructions import Instructions, are_unnamed, node_id
from gradsharding._site.flower_apps.internals import GET_PARAMETERS, records
from gradsharding._site.flower_apps.project import (
    PARTITION,
    PARTITION_PLACEHOLDER,
    Config,
    FlowerApp,
)
from gradsharding._site.joining.errors import SetupError, TrainerCrashed
from gradsharding._site.joining.functions import without_promotion
from gradsharding._site.joining.garbage import collecting_garbage
from gradsharding._site.joining.loading import load_instance
from gradsharding._site.joining.weights import Weights, as_arrays
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.header import listed
from gradsharding_reducer.task import MAX_WEIGHT

_SITE_NUMBER = re.compile(r"(?i)c?id|(client|node|partition|site)[-_]?(id|idx|index)?")


class _NodeConfig(dict[str, Any]):
    """Says how to set a missing value. A default partition would give all sites the same data."""

    warning: str | None = None

    def __missing__(self, name: str) -> Any:
        raise KeyError(_missing_value(name))

    def get(self, name: str, default: Any = None, /) -> Any:
        if name not in self and default is not None and _SITE_NUMBER.fullmatch(name):
            cause = _missing_value(name)
            self.warning = f"the app's default may give all sites the same data, because {cause}"
        return super().get(name, default)


def _missing_value(name: str) -> str:
    message = f"this site has no {name}: set it with --node-config '{name}=VALUE'"
    if name == PARTITION:
        return message
    return f"{message}. In a trial, {PARTITION_PLACEHOLDER} in VALUE is each site's number from 0"


class Node:
    """The ClientApp of a named site. The constructor imports it, and raises SetupError."""

    def __init__(self, app: FlowerApp, site: str) -> None:
        if any(PARTITION_PLACEHOLDER in str(value) for value in app.node_config.values()):
            raise SetupError(
                f"--node-config uses {PARTITION_PLACEHOLDER}, but {_missing_value(PARTITION)}"
            )
        self._app = app
        self._client = load_instance(app.client, app.folder, internals.ClientApp, "--flower")
        internals.check_client(self._client)
        self._id = node_id(site)

    def context(self, state: Any) -> Any:
        """Return the context of one call. Nothing in it comes from the coordinator."""
        node_config = _NodeConfig(self._app.node_config)
        return internals.new_context(self._id, node_config, self._app.run_config, state)

    @collecting_garbage()
    def call(self, kind: str, number: int, content: Config, context: Any, is_legacy: bool) -> Any:
        """Run the app's mods and handler, and return the reply's content. Raises TrainerCrashed."""
        message = internals.new_message(content, kind, self._id, number)
        subject = f"the ClientApp's {kind}"
        try:
            with chdir(Path.cwd()):  # The site's paths may be relative.
                reply = self._client(message, context)
        except (Exception, SystemExit) as error:
            raise TrainerCrashed(f"{subject} raised {type(error).__name__}: {error}") from error
        if not isinstance(reply, records.Message):
            raise TrainerCrashed(f"{subject} returned {type(reply).__name__}, not a Message")
        if reply.has_error():
            raise TrainerCrashed(f"{subject} replied with an error: {reply.error.reason}")
        if is_legacy and (failure := internals.legacy_failure(reply.content, kind)) is not None:
            raise TrainerCrashed(f"{subject} replied with an error: {failure}")
        return reply.content

    def initial_weights(self) -> Weights:
        """Ask a ``NumPyClient`` for its parameters. Raises TrainerCrashed and UpdateError."""
        _, config_key = internals.legacy_keys(GET_PARAMETERS)
        content = {config_key: records.ConfigRecord()}
        context = self.context(records.RecordDict())
        reply = self.call(GET_PARAMETERS, 0, content, context, is_legacy=True)
        return from_record(_only(reply.array_records, "ArrayRecord"))


def reply_weights(
    reply: Any, model: Weights, is_aggregated: Callable[[str], bool] = lambda _: True
) -> Weights:
    """Return a reply's arrays under the model's names. Raises UpdateError."""
    weights = from_record(_only(reply.array_records, "ArrayRecord"))
    if weights.keys() != model.keys():
        weights = _match_names(weights, model, list(filter(is_aggregated, model)))
    dtypes = {name: array.dtype for name, array in model.items()}
    for name, array in weights.items():
        # Apps for scikit-learn start from float64 zeros, and train in the dtype of their data.
        if dtypes[name].name == "float64":
            weights[name] = array.astype(dtypes[name], copy=False)
        elif dtypes[name].kind in "iu" and array.dtype != dtypes[name]:
            if (array % 1).any():
                raise UpdateError(
                    f"the array {quoted(name)} has fractions, but is an integer array in the model: "
                    "give the initial array a floating-point dtype"
                )
            weights[name] = array.astype(dtypes[name])
    return without_promotion(as_arrays(weights, "its arrays"), dtypes)


def _match_names(weights: Weights, model: Weights, aggregated: list[str]) -> Weights:
    """Accept a list, and a reply without arrays that the series excludes. Raises UpdateError."""
    if are_unnamed(weights) or are_unnamed(model):
        for names in (list(model), aggregated):
            if len(weights) == len(names):
                return dict(zip(names, weights.values(), strict=True))
    elif set(aggregated) <= weights.keys() <= model.keys():
        return weights
    different = listed(sorted(weights.keys() ^ model.keys()))
    message = f"it must have the same arrays as the model, but differs in {different}"
    if len(weights) < len(model):
        message += ". To keep arrays at the sites, create the series with --exclude for just those"
    raise UpdateError(message)


def reply_metrics(reply: Any, kind: str, instructions: Instructions) -> tuple[Config, int]:
    """Return a reply's metrics and its weight. Raises UpdateError."""
    if instructions.is_legacy:
        metrics = internals.legacy_metrics(reply, kind)
    else:
        record = _only(reply.metric_records, "MetricRecord")
        metrics = dict(record)
    weight = metrics.pop(instructions.weight_key, None)
    is_number = isinstance(weight, int | float)
    if not (is_number and 0 <= weight <= MAX_WEIGHT and weight == int(weight)):
        raise UpdateError(
            f"the strategy weights replies by the metric {instructions.weight_key!r}, which must "
            f"be a whole number from 0 to 2^53, not {weight!r:.40}"
        )
    return metrics, int(weight)


def _only(found: Any, kind: str) -> Any:
    if len(found) != 1:
        raise UpdateError(f"it has {len(found)} {kind}s, but a round takes one: put all in one")
    return next(iter(found.values()))
