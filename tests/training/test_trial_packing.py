"""Send captured tensors to a trial's workers."""

import pytest

from gradsharding._tools.trials.workers.packing import pack, unpack

torch = pytest.importorskip("torch")


def test_views_of_one_tensor_are_sent_once():
    images = torch.arange(100_000.0)
    shares = [*images.chunk(100), torch.ones(3)]
    packed = pack(lambda: shares)
    assert len(packed) < 2 * images.nbytes
    assert torch.equal(torch.cat(unpack(packed).value()), torch.cat(shares))


def test_arrays_stay_on_the_memory_of_their_tensors():
    layer = torch.nn.Linear(2, 2)
    row = layer.weight.detach().numpy()[1]
    layer, row, wrapped = unpack(pack((layer, row, torch.from_numpy(row[1:])))).value
    row[:] = 7
    assert layer.weight[1].tolist() == [7, 7]
    assert wrapped.tolist() == [7]
