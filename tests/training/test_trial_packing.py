"""Send captured tensors to a trial's workers."""

import pytest

from gradsharding.trials.workers.packing import pack, unpack

torch = pytest.importorskip("torch")


def test_views_of_one_tensor_are_sent_once():
    images = torch.arange(100_000.0)
    shares = [*images.chunk(100), torch.ones(3)]
    packed = pack(lambda: shares)
    assert len(packed) < 2 * images.nbytes
    assert torch.equal(torch.cat(unpack(packed).value()), torch.cat(shares))
