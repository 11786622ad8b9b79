"""Checking several parts at once gives hashlib's verdict, and makes no ordinary case slower."""

import hashlib
import io
import random
import tracemalloc
from itertools import accumulate

import pytest

from gradsharding._site.transport.objects.verifying import Verifier
from gradsharding_reducer import kernels
from gradsharding_reducer.kernels.sha256 import supported_kernels

MIB = 1 << 20
LAYOUTS = [[700], [700, 700], [700] * 8, [700] * 19 + [3], [9000, 0, 700, 650, 700, 701, 0, 64, 0]]


class File(io.BytesIO):
    """A file that counts what is read, of which only the first ``end`` bytes may be."""

    def __init__(self, data, longest_read=MIB):
        super().__init__(data)
        self.end = len(data)
        self.bytes_read = 0
        self._longest_read = longest_read

    def read(self, size):
        block = super().read(min(size, self._longest_read))
        assert not block or self.tell() <= self.end
        self.bytes_read += len(block)
        return block


class Kernel:
    """The native kernel, even on a CPU where hashlib is faster. It counts the bytes of one lane."""

    def __init__(self, native):
        self._native = native
        self.lane_bytes = 0

    def __call__(self, state, blocks, size):
        self.lane_bytes += size.value
        self._native(state, blocks, size)


@pytest.fixture
def kernel():
    library = kernels.library()
    if library is None or not supported_kernels(library):
        pytest.skip("this machine has no SHA-256 kernel")
    return Kernel(supported_kernels(library)[0])


@pytest.fixture(params=["lanes", "hashlib"])
def choose_kernel(request):
    chosen = request.getfixturevalue("kernel") if request.param == "lanes" else None
    return lambda: chosen


def model(sizes):
    generator = random.Random(0)
    bodies = [generator.randbytes(size) for size in sizes]
    return b"".join(bodies), [(len(body), hashlib.sha256(body).hexdigest()) for body in bodies]


def flipped(data, offset):
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


@pytest.mark.parametrize("sizes", LAYOUTS)
@pytest.mark.parametrize("piece", [100, 1500, MIB])
def test_growing_file_is_read_once_and_never_ahead(choose_kernel, sizes, piece):
    data, parts = model(sizes)
    file = File(data, longest_read=333)  # as at the end of a checkpoint's shard
    verifier = Verifier(parts, choose_kernel=choose_kernel)
    for end in range(0, len(data) + piece, piece):
        file.end = end
        verifier.advance(file, end)
    assert file.bytes_read == len(data)
    assert verifier.finish(file)
    assert file.bytes_read == len(data)


@pytest.mark.parametrize("sizes", LAYOUTS)
def test_damage_to_any_part_or_to_the_length_is_detected(choose_kernel, sizes):
    data, parts = model(sizes)
    damaged = [flipped(data, end - 1) for end in accumulate(sizes)]
    for other in [*damaged, b"", data[:-1], data[: len(data) // 2], data + b"\0"]:
        assert not Verifier(parts, choose_kernel=choose_kernel).finish(File(other))


@pytest.mark.parametrize(
    ("sizes", "lane_bytes"),
    [
        ([6400] * 3, 0),
        ([6400] + [64] * 7, 64 + 64),
        ([6400, 64, 64] * 3, 0),
        ([6400] * 10, 6400 + 64),
        ([6400] * 11 + [6000], 2 * (6400 + 64)),
    ],
)
def test_lanes_run_only_where_most_are_busy(kernel, sizes, lane_bytes):
    data, parts = model(sizes)
    assert Verifier(parts, choose_kernel=lambda: kernel).finish(File(data))
    assert kernel.lane_bytes == lane_bytes


def test_few_parts_do_not_load_the_kernels():
    data, parts = model([700] * 3)
    assert Verifier(parts, choose_kernel=pytest.fail).finish(File(data))


def test_another_model_is_rejected_after_its_first_part(choose_kernel):
    data, parts = model([700] * 16)
    file = File(flipped(data, 0))
    assert not Verifier(parts, is_doubtful=True, choose_kernel=choose_kernel).finish(file)
    assert file.bytes_read == 700
    assert Verifier(parts, is_doubtful=True, choose_kernel=choose_kernel).finish(File(data))


@pytest.mark.parametrize("last", [MIB, 1000])
def test_lanes_keep_up_with_a_slow_link_in_little_memory(kernel, last):
    data, parts = model([MIB] * 7 + [last])
    file = File(data)
    verifier = Verifier(parts, choose_kernel=lambda: kernel)
    tracemalloc.start()
    verifier.advance(file, len(data) - 1)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(data) - file.bytes_read <= MIB
    assert peak < 3 * MIB
    assert verifier.finish(file)
