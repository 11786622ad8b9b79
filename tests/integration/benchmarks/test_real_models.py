"""Check the four real checkpoints against their published sizes."""

import pytest
from support.real_models import deepseek_v3, kimi_k2, llama_70b, llama_405b


@pytest.mark.parametrize(
    ("model", "parameters", "tensors", "files"),
    [
        (llama_70b, 70_553_706_496, 723, 30),
        (llama_405b, 405_853_388_800, 1137, 191),
        (deepseek_v3, 684_489_845_504, 46_183, 163),
        (kimi_k2, 1_026_408_232_448, 69_975, 61),
    ],
)
def test_checkpoint_has_the_published_size(model, parameters, tensors, files):
    checkpoint = model()
    assert checkpoint.layout.elements == parameters
    assert len(checkpoint.weight_map) == tensors
    assert len(checkpoint.files) == files
