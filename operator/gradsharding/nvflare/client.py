"""NVFlare's client API over a series, and the site's filter for a job that keeps its server.

    import gradsharding.nvflare.client as flare  # instead of nvflare.client

``StoreFilter`` must stay in this module, because exported jobs name it by its path.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
from nvflare.apis.dxo import DataKind, MetaKey, from_shareable
from nvflare.apis.filter import Filter
from nvflare.apis.fl_constant import FilterKey, FLContextKey
from nvflare.app_common.app_constant import AppConstants
from nvflare.client import (
    AnalyticsDataType,
    FLModel,
    ParamsType,
    get_job_id,
    get_site_name,
    get_task_name,
    is_evaluate,
    is_running,
    is_submit_model,
    is_train,
    log,
    receive,
    send,
    shutdown,
    system_info,
)
from nvflare.client import init as nvflare_init
from nvflare.job_config.defs import FilterType

from gradsharding._shared.update_key import update_key
from gradsharding._site.framework_servers.models import fetch, whole_weight
from gradsharding._site.framework_servers.models import send as send_update
from gradsharding.errors import GradsShardingError, SettingsError, UpdateError
from gradsharding.nvflare.messages import ENTRY, ERROR, MODEL, NAMES, UPDATE, UPDATES
from gradsharding.nvflare.script import connect

if TYPE_CHECKING:
    from nvflare.apis.dxo import DXO
    from nvflare.apis.fl_context import FLContext
    from nvflare.apis.shareable import Shareable

    from gradsharding.flower_nvflare.place import Place

__all__ = [
    "AnalyticsDataType",
    "FLModel",
    "ParamsType",
    "StoreFilter",
    "get_job_id",
    "get_site_name",
    "get_task_name",
    "init",
    "is_evaluate",
    "is_running",
    "is_submit_model",
    "is_train",
    "log",
    "patch",
    "receive",
    "send",
    "shutdown",
    "system_info",
]


def init(
    rank: str | int | None = None, config_file: str | None = None, *, tensors: str | None = None
) -> Any:
    """Join the series whose invitation ``GRADSHARDING_INVITATION`` names.

    Args:
        rank: 0 or None, since a site is one process.
        config_file: Must be None, since there is no job to configure.
        tensors: What ``receive`` returns, ``"numpy"`` or ``"pytorch"``. The default is PyTorch if
            the program has imported it, unless the model has an array named ``numpy_key``.

    Returns:
        NVFlare's context, which leaves the series at the end of a ``with`` block.

    Raises:
        SettingsError: There is no invitation, an argument is invalid, or the site has several
            ranks or uses secure aggregation.
        ResourceError: The invitation is invalid.
    """
    if config_file is not None:
        raise SettingsError(
            f"config_file={config_file!r} connects to an NVFlare job: remove it, and set "
            "GRADSHARDING_INVITATION"
        )
    connect(rank, tensors)
    return nvflare_init(rank=0)


def patch(*_args: Any, **_kwargs: Any) -> NoReturn:
    """Reject NVFlare's integrations with Lightning and Hugging Face. Raises SettingsError."""
    raise SettingsError(
        "patch() is not supported: use gradsharding.training.federate for the Trainer of "
        "Hugging Face or Lightning"
    )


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
            send_update(self.place.open(), key, dxo.data, weight, snapshot=True)
        except GradsShardingError as error:
            return {ERROR: str(error)}
        return {UPDATE: key}
