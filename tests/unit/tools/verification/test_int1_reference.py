"""The reducer, the reference of ``verify`` and the format's page must agree on int1, bit for bit."""

import re
from pathlib import Path

import numpy as np
import pytest

from gradsharding._tools.verification import quantized
from gradsharding_reducer.quantization import dequantize, quantize

PAGE = Path(__file__).parents[4] / "docs/reference/formats.md"
RANDOM = np.random.default_rng(0)
VALUES = {
    "normal": RANDOM.standard_normal(25_600),
    "heavy-tails": RANDOM.standard_cauchy(2560),
    "subnormal": RANDOM.standard_normal(5120) * np.repeat(2.0 ** np.arange(-153, -133), 256),
    "huge": RANDOM.standard_normal(512) * 5e37,
    "short-last-block": RANDOM.standard_normal(300),
    "ties": np.arange(255) / 2,
    "zeros": np.array([0.0, -0.0]),
    "one-value": np.array([0.0, -3.0]),
    "two-values": np.array([0.0, 3.0, -3.0]),
}


@pytest.fixture(scope="module")
def documented():
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (code,) = (block for block in blocks if "def encode_int1" in block)
    space = {}
    exec(code, space)
    return space


@pytest.mark.parametrize("values", VALUES.values(), ids=VALUES)
def test_writers_agree(documented, values):
    expected = quantize("int1", values).tobytes()
    rows = np.pad(values, (0, -len(values) % 256)).reshape(-1, 256)
    assert quantized.encode("int1", values) == expected
    assert b"".join(map(documented["encode_int1"], rows)) == expected


def test_readers_agree_on_every_pattern(documented):
    blocks = np.random.default_rng(1).integers(0, 256, (256, 36), np.uint8)
    blocks[:, 0] = np.arange(256)
    blocks[:, 2] &= 0x7F  # keeps the scale finite
    blocks[0] = 0
    expected = dequantize("int1", blocks.ravel()).tobytes()
    rows = [documented["decode_int1"](block.tobytes()) for block in blocks]
    assert quantized.decode("int1", blocks.tobytes()).tobytes() == expected
    assert np.concatenate(rows).tobytes() == expected
