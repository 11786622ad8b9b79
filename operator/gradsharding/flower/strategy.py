"""The server strategy: a FedAvg that never holds a client's arrays."""

from __future__ import annotations

from logging import ERROR, INFO, WARNING, getLogger
from typing import TYPE_CHECKING, Any, NoReturn

from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from flwr.serverapp.strategy import FedAvg
from flwr.serverapp.strategy.strategy_utils import validate_message_reply_consistency

from gradsharding._shared.update_key import update_key
from gradsharding._site.framework_servers.rounds import COMMAND, Rounds
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.flower.arrays import (
    ARRAYS,
    MODEL,
    NAMES,
    RECORD,
    UPDATE,
    WEIGHTED_BY,
    as_record,
    as_tensors,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from flwr.app import Message, MetricRecord
    from flwr.serverapp import Grid
    from flwr.serverapp.strategy import Result

    from gradsharding.flower_nvflare.place import Place

_log = getLogger("flwr")


class StoreStrategy(FedAvg):
    """A Flower strategy that aggregates stored updates in GradsSharding rounds.

    Messages carry object keys instead of arrays, so clients need ``StoreMod``. An instance can be
    started once.

    Args:
        place: The bucket shared with the clients.
        folder: A key prefix. Each strategy creates its own folder under it.
        aggregation: A round's ``spec.aggregation``, such as ``{"method": "FedMedian"}``.
        function: A round's ``spec.function``.
        min_updates: A round with fewer valid updates fails.
        initial_model: The key of a stored model to start from, so that the server holds no arrays.
        command: The program that runs a round.
        **fedavg: Arguments of Flower's ``FedAvg``, which samples clients and aggregates metrics.

    Raises:
        ResourceError: The round settings are invalid.
        StoreRefused: The endpoint is invalid, or no credentials were found.
    """

    def __init__(
        self,
        place: Place,
        folder: str,
        *,
        aggregation: Mapping[str, Any] | None = None,
        function: Mapping[str, Any] | None = None,
        min_updates: int = 1,
        initial_model: str | None = None,
        command: Sequence[str] = COMMAND,
        **fedavg: Any,
    ) -> None:
        super().__init__(**fedavg)
        self._rounds = Rounds(
            "flower",
            place,
            folder,
            initial_model,
            aggregation or {},
            function or {},
            min_updates,
            command,
            warn=_log.warning,
        )
        self._is_stored = initial_model is not None
        self._has_started = False
        self._skips_training = False

    @property
    def model_key(self) -> str:
        """The key of the current model; after the last round, the final one."""
        return self._rounds.model

    def download(self) -> ArrayRecord:
        """Download the current model.

        Returns:
            The model's arrays.

        Raises:
            StoreError: The download failed.
            UpdateError: The model uses bfloat16, or has none of the initial arrays.
        """
        return as_record(self._rounds.download())

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord | None = None,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None = None,
        should_stop: Callable[[int, Result], bool] | None = None,
    ) -> Result:
        """Run the rounds.

        Args:
            grid: The grid that connects to the clients.
            initial_arrays: The initial model. Omit it if ``initial_model`` is set.
            num_rounds: The number of rounds.
            timeout: Seconds to wait for the clients' replies.
            train_config: Configuration sent with training messages.
            evaluate_config: Configuration sent with evaluation messages.
            evaluate_fn: Server-side evaluation. Only this makes the server download each model.
            should_stop: Ends the run after a round. Its result has the metrics, but no arrays.

        Returns:
            Flower's result, whose ``arrays`` are the final model. With ``initial_model`` and no
            ``evaluate_fn``, the server never holds a model, so they are empty: call ``download``.

        Raises:
            ResourceError: The strategy was already started, has no initial model or two, or
                ``command`` cannot be run.
            RoundFailed: A round failed, as it does when every client fails.
            StoreError: The store rejected a request or is unreachable.
        """
        if self._has_started:  # the updates of the earlier rounds are still in its folder
            raise ResourceError(
                "this StoreStrategy was already started: to resume, create another one with "
                f"initial_model={self.model_key!r}"
            )
        if bool(initial_arrays) == self._is_stored:
            raise ResourceError(
                "a StoreStrategy needs exactly one of initial_arrays and initial_model"
            )
        self._has_started = True
        if initial_arrays:
            self._rounds.begin(as_tensors(initial_arrays))

        def evaluate(number: int, _arrays: ArrayRecord) -> MetricRecord | None:
            assert evaluate_fn is not None
            return evaluate_fn(number, self.download())

        # Older Flower releases lack this argument.
        stopping = {} if should_stop is None else {"should_stop": should_stop}
        result = super().start(
            grid,
            ArrayRecord(),
            num_rounds,
            timeout,
            train_config,
            evaluate_config,
            evaluate if evaluate_fn is not None else None,
            **stopping,
        )
        if self._is_stored and evaluate_fn is None:
            # This server may have too little memory for the model.
            _log.warning(
                "result.arrays is empty because initial_model is set: to save the final model, "
                "call strategy.download(), or download %s from the bucket",
                self.model_key,
            )
        else:
            result.arrays = self.download()
        return result

    def initialize_parameters(self, *_args: Any, **_kwargs: Any) -> NoReturn:
        """Reject Flower's legacy server, which calls this first. Raises ResourceError."""
        raise ResourceError(
            "StoreStrategy does not support server_fn or start_server: call its start() in "
            "@app.main(), or run the original app with `gradsharding simulate --flower`"
        )

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Build FedAvg's training messages, with the keys of the model and of each update.

        Returns a list, because Flower sends any other iterable to the SuperLink even if it is
        empty, and the SuperLink rejects that.

        Raises:
            ResourceError: Another strategy wraps this one, and would operate on empty arrays.
        """
        if not self._has_started:
            raise ResourceError(
                "a StoreStrategy cannot be wrapped in another strategy, whose clipping or noise "
                "would not reach the stored models: configure these with aggregation= "
                "(see docs/concepts/privacy.md)"
            )
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self._skips_training = not messages  # as with fraction_train=0
        return [
            self._with_keys(
                message,
                {
                    UPDATE: self._update_of(message.metadata.dst_node_id, server_round),
                    WEIGHTED_BY: self.weighted_by_key,
                },
            )
            for message in messages
        ]

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Build FedAvg's evaluation messages as a list, with the key of the model."""
        return [
            self._with_keys(message, {})
            for message in super().configure_evaluate(server_round, arrays, config, grid)
        ]

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Run the round, and aggregate the metrics of the clients whose updates it included.

        At least ``min_updates``, and half of the received updates, must be valid. A stored update
        counts even if its reply was lost. Raises RoundFailed.
        """
        if self._skips_training:
            return None, None
        contents: dict[str, RecordDict] = {}
        failure = None
        for reply in replies:
            node = reply.metadata.src_node_id
            if reply.has_error():
                failure = f"node {node} failed: {reply.error.reason}"
                _log.log(WARNING, failure)
            elif RECORD not in reply.content:
                failure = (
                    f"node {node} is skipped because its reply has no update key: "
                    "add StoreMod to its ClientApp"
                )
                _log.log(ERROR, failure)
            else:
                contents[self._update_of(node, server_round)] = reply.content
        if contents:
            # Validate the metrics as FedAvg does, before paying for a round.
            validate_message_reply_consistency(
                [*contents.values()], self.weighted_by_key, check_arrayrecord=False
            )
        try:
            left_out = self._rounds.run(server_round, len(contents))
        except RoundFailed as error:
            if failure is None:
                raise
            raise RoundFailed(error.reason, f"{error.message} ({failure})") from None
        _log.log(INFO, "the model of round %d is %s", server_round, self.model_key)
        combined = [content for key, content in contents.items() if key not in left_out]
        if not combined:
            return ArrayRecord(), None
        return ArrayRecord(), self.train_metrics_aggr_fn(combined, self.weighted_by_key)

    def _update_of(self, node: int, server_round: int) -> str:
        """Return the key of a client's update."""
        return update_key(self._rounds.updates(server_round), str(node))

    def _with_keys(self, message: Message, more: Mapping[str, str]) -> Message:
        """Give a message its own record of keys; FedAvg's messages share one content object."""
        keys = {
            MODEL: self.model_key,
            NAMES: self._rounds.names,
            ARRAYS: self.arrayrecord_key,
            **more,
        }
        message.content = RecordDict({**message.content, RECORD: ConfigRecord(keys)})
        return message
