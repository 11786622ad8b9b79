"""Every SHA-256 kernel that this CPU can run agrees with hashlib."""

import hashlib
import platform
import random
from itertools import accumulate
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsharding_reducer import kernels
from gradsharding_reducer.kernels.sha256 import (
    LANES,
    Sha256Lanes,
    preferred_kernel,
    supported_kernels,
)

on_x86 = pytest.mark.skipif(platform.machine() != "x86_64", reason="the kernels are for x86-64")


def ranges_of(sizes):
    return list(zip(accumulate(sizes, initial=0), sizes, strict=False))


def check(sizes, pauses=()):
    data = random.Random(sum(sizes)).randbytes(sum(sizes))
    ranges = ranges_of(sizes)
    expected = [hashlib.sha256(data[start : start + size]).hexdigest() for start, size in ranges]
    for kernel in supported_kernels(kernels.library()):
        lanes = Sha256Lanes(kernel, ranges)
        for end in [*sorted(pauses), len(data)]:
            is_done = lanes.advance(lambda at, size, end=end: data[:end][at : at + size], end)
            assert is_done == (end >= len(data))
        assert lanes.hexdigests() == expected


@on_x86
@pytest.mark.parametrize("count", [1, 3, LANES])
def test_padding_is_right_at_every_position(count):
    for size in [*range(130), *range((128 << 10) - 10, (128 << 10) + 2)]:
        check([size] * count)


@on_x86
@settings(deadline=None)
@given(
    sizes=st.lists(st.integers(0, 200) | st.integers(0, 300_000), min_size=1, max_size=LANES),
    pauses=st.lists(st.integers(0, 1_000_000), max_size=4),
)
def test_unequal_ranges_of_a_growing_file_have_their_sha256(sizes, pauses):
    check(sizes, pauses)


@on_x86
def test_short_read_never_reaches_the_kernel():
    lanes = Sha256Lanes(supported_kernels(kernels.library())[0], [(0, 1000)])
    with pytest.raises(EOFError):
        lanes.advance(lambda _at, size: bytes(size - 1), 1000)


@on_x86
def test_cpu_features_are_those_that_linux_reports():
    flags = set(Path("/proc/cpuinfo").read_text().split())
    library = kernels.library()
    assert bool(library.gs_cpu_has_sha()) == ("sha_ni" in flags)
    assert bool(library.gs_cpu_has_avx512()) == ({"avx512f", "avx512vl"} <= flags)


@pytest.mark.parametrize(
    ("has_sha", "has_avx512", "expected"),
    [(0, 0, "avx2"), (0, 1, "avx512"), (1, 0, None), (1, 1, None)],
)
def test_kernel_is_chosen_by_the_cpu(has_sha, has_avx512, expected):
    library = SimpleNamespace(
        gs_sha256_avx2="avx2",
        gs_sha256_avx512="avx512",
        gs_cpu_has_sha=lambda: has_sha,
        gs_cpu_has_avx512=lambda: has_avx512,
    )
    assert preferred_kernel(library) == expected


def test_only_x86_has_kernels():
    assert bool(supported_kernels(kernels.library())) == (platform.machine() == "x86_64")
    assert preferred_kernel(SimpleNamespace()) is None
