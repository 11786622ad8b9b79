"""``average`` keeps the buffers that its inputs mark away from a server optimizer."""

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from gradsharding import sdk
from gradsharding.formats.metadata.buffers import BUFFERS


@pytest.mark.parametrize("marked", ["base", "tuned"])
def test_marked_buffers_get_the_mean(tmp_path, marked):
    for name, value in (("base", 1), ("tuned", 3)):
        tensors = dict.fromkeys(("weight", "norm._var", "bn.running_var"), np.full(4, value, "f4"))
        metadata = {BUFFERS: '["*._var"]'} if name == marked else None
        save_file(tensors, tmp_path / f"{name}.safetensors", metadata)
    options = {"base": tmp_path / "base.safetensors", "method": "FedAdam", "content": "Weights"}
    output = tmp_path / "output.safetensors"

    result = sdk.average([tmp_path / "tuned.safetensors"], output, **options)

    assert not result.warnings
    averaged = {name for name, values in load_file(output).items() if (values == 3).all()}
    assert averaged == {"norm._var", "bn.running_var"}
