"""The client filter, which moves an unmodified training script's arrays through the store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from nvflare.apis.dxo import DataKind, MetaKey, from_shareable
from nvflare.apis.filter import Filter
from nvflare.apis.fl_constant import FilterKey, FLContextKey
from nvflare.app_common.app_constant import AppConstants
from nvflare.job_config.defs import FilterType

from gradsharding.errors import GradsShardingError, UpdateError
from gradsharding.flower_nvflare import fetch, send, whole_weight
from gradsharding.nvflare.messages import ENTRY, ERROR, MODEL, NAMES, UPDATE, UPDATES
from gradsharding.update_key import update_key

if TYPE_CHECKING:
    from nvflare.apis.dxo import DXO
    from nvflare.apis.fl_context import FLContext
    from nvflare.apis.shareable import Shareable

    from gradsharding.flower_nvflare import Place


class StoreFilter(Filter):
    """A client filter that downloads the model and uploads the update.

    ``job.to_clients(StoreFilter(place))`` adds it in both directions. The script receives an
    ordinary task with the model's weights. The weights in its result are uploaded and replaced by
    their key, or by an error message. Tasks that are not from ``StoreFedAvg`` pass through.

    Args:
        place: The bucket shared with the server.
    """

    def __init__(self, place: Place) -> None:
        super().__init__()
        self.place = place

    def add_to_fed_job(self, job: Any, ctx: Any, **kwargs: Any) -> None:
        """Register the filter for ``train``, or for ``tasks`` if given. ``to_clients`` calls this.

        A job bundles the source of its components, and a partial copy of this package would shadow
        the installed one. Listing it as an app package prevents that.
        """
        job.check_kwargs(args_to_check=kwargs, args_expected={"tasks": False})
        job.set_app_packages([*job.job.app_packages, "gradsharding"])
        for direction in (FilterType.TASK_DATA, FilterType.TASK_RESULT):
            job.add_filter(self, direction, kwargs.get("tasks", [AppConstants.TASK_TRAIN]), ctx)

    def process(self, shareable: Shareable, fl_ctx: FLContext) -> Shareable:
        """Filter an incoming task or an outgoing result.

        Raises:
            StoreError: The model cannot be downloaded. NVFlare reports the failure to the server.
            UpdateError: The model does not suit the job.
        """
        try:
            dxo = from_shareable(shareable)
        except ValueError:  # a task without data, or the result of a failed task
            return shareable
        if fl_ctx.get_prop(FLContextKey.FILTER_DIRECTION) == FilterKey.IN:
            if ENTRY not in dxo.data:
                return shareable
            keys = dxo.data[ENTRY]
            fl_ctx.set_prop(ENTRY, keys, private=True, sticky=False)
            model = fetch(self.place.open(), keys[MODEL], keys[NAMES])
            dxo.data = {name: np.array(tensor) for name, tensor in model.items()}
        else:
            keys = fl_ctx.get_prop(ENTRY)
            if keys is None:
                return shareable
            key = update_key(keys[UPDATES], fl_ctx.get_identity_name())
            dxo.data = {ENTRY: self._upload(dxo, key)}
        return dxo.update_shareable(shareable)

    def _upload(self, dxo: DXO, key: str) -> dict[str, str]:
        """Upload a result, and return the update's key or an error message."""
        try:
            if dxo.data_kind != DataKind.WEIGHTS:
                raise UpdateError(
                    "the training result is not a full model: send ParamsType.FULL from the "
                    "script, and set TransferType.FULL on its runner"
                )
            steps = dxo.get_meta_prop(MetaKey.NUM_STEPS_CURRENT_ROUND, 1)
            weight = whole_weight(steps, MetaKey.NUM_STEPS_CURRENT_ROUND)
            # The script keeps running during the upload, and shares this memory.
            send(self.place.open(), key, dxo.data, weight, snapshot=True)
        except GradsShardingError as error:
            return {ERROR: str(error)}
        return {UPDATE: key}
