"""NVFlare's NumPy persistor handles a single array. This one does the same for named tensors."""

from typing import Any

import numpy as np
from nvflare.app_common.abstract.model import ModelLearnableKey, make_model_learnable
from nvflare.app_common.abstract.model_persistor import ModelPersistor
from workload import Workload


class TensorPersistor(ModelPersistor):
    """Provides the initial model, and writes each new one to disk unless the workload is bare."""

    def load_model(self, _fl_ctx: Any) -> Any:
        """Return the initial model."""
        return make_model_learnable(Workload().initial(), {})

    def save_model(self, model: Any, _fl_ctx: Any) -> None:
        """Replace the saved model."""
        workload = Workload()
        if workload.is_bare:
            return
        with (workload.folder / "global.npy").open("wb") as file:
            for values in model[ModelLearnableKey.WEIGHTS].values():
                np.save(file, values)
