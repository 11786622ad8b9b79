"""The server workflow: a FedAvg that never holds a client's arrays."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from nvflare.app_common.abstract.fl_model import FLModel
from nvflare.app_common.aggregators.model_aggregator import ModelAggregator
from nvflare.app_common.app_constant import AppConstants
from nvflare.app_common.workflows.fedavg import FedAvg

from gradsharding._site.framework_servers.rounds import COMMAND, Rounds
from gradsharding.errors import GradsShardingError, ResourceError
from gradsharding.flower_nvflare.place import Place
from gradsharding.nvflare.messages import ENTRY, ERROR, MODEL, NAMES, UPDATE, UPDATES

RESULT = "model.json"
"""The file in the job's result that has the bucket and key of the final model."""
_WITHOUT_FILTER = "its result has no update key: add a StoreFilter to the job's clients"


class StoreFedAvg(FedAvg):
    """An NVFlare workflow that aggregates stored updates in GradsSharding rounds.

    Messages carry object keys instead of arrays, so clients need ``StoreFilter``.

    Args:
        *args: Arguments of NVFlare's ``FedAvg``.
        place: The bucket shared with the clients.
        folder: A key prefix. Each job creates its own folder under it.
        aggregation: A round's ``spec.aggregation``, such as ``{"method": "FedMedian"}``.
        function: A round's ``spec.function``.
        min_updates: A round with fewer valid updates fails.
        initial_model: The key of a stored model to start from, so that the server holds no arrays.
            By default the job's persistor provides the model.
        command: The program that runs a round.
        train_timeout: Seconds after which a round continues without the remaining clients.
            0 waits for all.
        **kwargs: Arguments of ``FedAvg``, which samples clients, aggregates metrics and stops
            early. ``aggregator``, ``aggregation_weights`` and ``exclude_vars`` are not supported.
    """

    def __init__(
        self,
        *args: Any,  # NVFlare serializes FedAvg's arguments only if it sees args and kwargs
        place: Place,
        folder: str,
        aggregation: Mapping[str, Any] | None = None,
        function: Mapping[str, Any] | None = None,
        min_updates: int = 1,
        initial_model: str | None = None,
        command: Sequence[str] = COMMAND,
        train_timeout: int = 0,
        **kwargs: Any,
    ) -> None:
        if initial_model is not None:
            kwargs.setdefault("persistor_id", "")
        kwargs.setdefault("ignore_result_error", True)  # the round checks that enough remain
        super().__init__(*args, **kwargs)
        self.place = place
        self.folder = folder
        self.aggregation = aggregation
        self.function = function
        self.min_updates = min_updates
        self.initial_model = initial_model
        self.command = command
        self.train_timeout = train_timeout

    def run(self) -> None:
        """Run all rounds. A failed round aborts the job with its error message."""
        try:
            self._reject_unsupported_options()
            self._rounds = Rounds(
                "nvflare",
                self.place,
                self.folder,
                self.initial_model,
                self.aggregation or {},
                self.function or {},
                self.min_updates,
                self.command,
                warn=self.warning,
            )
            if self.initial_model is None:
                self._rounds.begin(self._initial())
            self.model = FLModel(params={})
            self.aggregator = RoundAggregator(self._rounds, self.fl_ctx)
            super().run()
            if self.persistor is not None:
                self.warning(
                    "files from the job's persistor or model selector lack the trained weights. "
                    "Get the last model with: gradsharding download "
                    f"s3://{self.place.bucket}/{self._rounds.model}"
                )
        except GradsShardingError as error:
            self.panic(str(error))

    def _reject_unsupported_options(self) -> None:
        """Reject options that only affect FedAvg's own aggregation."""
        for option in ("aggregator", "aggregation_weights", "exclude_vars"):
            if getattr(self, option):
                raise ResourceError(
                    f"StoreFedAvg does not support {option}: remove it, and configure the "
                    "aggregation with aggregation="
                )

    def _initial(self) -> Mapping[str, Any]:
        model = self.load_model() if self.model is None else self.model
        arrays = model.params if isinstance(model, FLModel) else model
        if not arrays:
            raise ResourceError(
                "StoreFedAvg has no initial model: add a persistor with a model to the job, "
                "or set initial_model to the key of a model in the bucket"
            )
        return arrays  # type: ignore[no-any-return]

    def send_model(self, *args: Any, targets: list[str], data: FLModel, **kwargs: Any) -> None:
        """Send the training task with object keys instead of arrays, and with the timeout."""
        keys = {
            MODEL: self._rounds.model,
            NAMES: self._rounds.names,
            UPDATES: self._rounds.updates(self.current_round),
        }
        data.params = {ENTRY: keys}
        self.aggregator.silent = set(targets)
        super().send_model(*args, targets=targets, data=data, timeout=self.train_timeout, **kwargs)

    def save_model(self, model: FLModel) -> None:  # noqa: ARG002
        """Write the model's location into the job's result."""
        location = {"bucket": self.place.bucket, "key": self._rounds.model}
        Path(self.get_run_dir(), RESULT).write_text(json.dumps(location))


class RoundAggregator(ModelAggregator):
    """Replaces NVFlare's aggregator with a round over the updates that clients report."""

    def __init__(self, rounds: Rounds, fl_ctx: Any) -> None:
        super().__init__()
        self.fl_ctx = fl_ctx
        self._rounds = rounds
        self._results: dict[str, FLModel] = {}
        """The clients' results by update key."""
        self.silent: set[str] = set()
        """Clients that received the task and have not responded yet."""

    def reset_stats(self) -> None:
        self._results = {}

    def accept_model(self, model: FLModel) -> None:
        """Record a client's result. One without an update is skipped."""
        client = model.meta["client_name"]
        entry = model.params.get(ENTRY, {})
        model.params = {}
        self.silent.discard(client)
        if UPDATE in entry:
            self._results[entry[UPDATE]] = model
        else:
            self.warning(f"{client} is skipped: {entry.get(ERROR, _WITHOUT_FILTER)}")

    def aggregate_model(self) -> FLModel:
        """Run the round, and return only the metrics of the clients whose updates it included.

        At least ``min_updates``, and half of the received updates, must be valid. A stored update
        counts even if the client's result arrived too late. Raises RoundFailed.
        """
        for client in sorted(self.silent):
            self.warning(f"{client} is skipped: it failed or timed out")
        number = self.fl_ctx.get_prop(AppConstants.CURRENT_ROUND)
        left_out = self._rounds.run(number, len(self._results))
        self.info(f"the model of round {number} is {self._rounds.model}")
        combined = [model for key, model in self._results.items() if key not in left_out]
        return FedAvg.aggregate_fn(combined) if combined else FLModel(params={})
