"""Write a model as an ``.npz`` archive."""

import ml_dtypes
import numpy as np

from gradsharding._site.model_files.archive import write_archive
from gradsharding.numpy import save_update


def test_any_name_and_dtype_opens_with_numpy(tmp_path):
    arrays = {"file": np.array(7), "head/kernel": np.array([1.5, -3], ml_dtypes.bfloat16)}
    model = save_update(arrays, tmp_path / "model.safetensors", num_examples=None)
    write_archive(model, tmp_path / "model.npz")
    with np.load(tmp_path / "model.npz") as archive:
        found = {name: archive[name].tolist() for name in archive}
    assert found == {"file": 7, "head/kernel": [1.5, -3]}
