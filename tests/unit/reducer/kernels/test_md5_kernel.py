"""The MD5 kernel agrees with hashlib."""

import hashlib
import random

import pytest

from gradsharding_reducer import kernels
from gradsharding_reducer.kernels.md5 import LANES, md5_lanes


@pytest.mark.parametrize("count", [1, 3, LANES])
def test_each_lane_has_the_md5_of_its_message(count):
    """The lengths cover every position of the padding, and the blocks are unaligned."""
    generator = random.Random(count)
    for length in [*range(1, 200), 256, 4096, 70_001]:
        messages = [memoryview(generator.randbytes(length + 1))[1:] for _ in range(count)]
        rows = ([one[at : at + 128] for one in messages] for at in range(0, length, 128))
        expected = [hashlib.md5(one).hexdigest() for one in messages]
        assert md5_lanes(kernels.library(), rows) == expected
