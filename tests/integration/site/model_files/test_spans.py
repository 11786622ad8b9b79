"""Encoding, patching and masking give the same bits and errors on any number of threads."""

import hashlib
import json
import os
import threading
import tracemalloc
from collections import deque

import numpy as np
import pytest
from support.encoded_updates import BF16, encoded_update
from support.sweeps import crossed

from gradsharding._site.federation.local_update import local_update
from gradsharding._site.model_files.compressing import DeltaRules, encode_delta
from gradsharding._site.model_files.deltas import NonFiniteDelta
from gradsharding._site.model_files.growing import GrowingFile
from gradsharding._site.model_files.masking import (
    Scale,
    ValueOutOfRange,
    pair_tensors,
    write_masked,
)
from gradsharding._site.model_files.patching import apply_patch
from gradsharding._site.model_files.spans import MAX_THREADS, SPAN, threads_for
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding_reducer.masks import Stream

STREAMS = (Stream("01" * 32, 1), Stream("02" * 32, -1))
SCALE = Scale(3, 4, 8.0)
THREADS = [1, 2, 5]
RELEASED = {
    "bf16": "08a2894195d2b34b",
    "int8": "1d7dc7d83aacc861",
    "residual": "60ffcb749b31b2a6",
    "patched": "6bc0bfe038a8fceb",
    "masked": "edc6e8e6da03c57b",
}
"""The digests of what the release db02e346 writes for these files."""


def pattern(count, factor):
    """Return values between -1 and 1 that no version of a random generator can change."""
    return (np.arange(count) * factor % 2003 - 1001) / 1024


def model(step):
    sizes = {"a": 4 * SPAN, "b": 2 * SPAN + 300, "bias": 7, "empty": 0, "bn.running_var": SPAN + 1}
    tensors = {
        name: (pattern(size, 7919) + step * pattern(size, 104729) / 64).astype(BF16)
        for name, size in sizes.items()
    }
    tensors["a"][SPAN + 5] = -np.inf  # its span is left to numpy
    return tensors | {"counts": np.arange(SPAN + 3) + step}


def write_files(folder):
    base = model(0)
    trained = model(1)
    stored = encoded_update(base, metadata={})
    (folder / "base").write_bytes(stored)
    (folder / "trained").write_bytes(encoded_update(trained, metadata={}))
    residual = {name: (pattern(base[name].size, 31) / 4096).astype("f4") for name in "ab"}
    (folder / "residual").write_bytes(encoded_update(residual, metadata={}))
    header = stored[8 : 8 + int.from_bytes(stored[:8], "little")].decode()
    target = {"version": 1, "base": {"key": "0.safetensors", "etag": "e"}, "header": header}
    changes = {name: (pattern(base[name].size, 17) / 64).astype(BF16) for name in "ab"}
    changes["counts"] = trained["counts"]
    marks = {"gradsharding.patch": json.dumps(target)}
    (folder / "patch").write_bytes(encoded_update(changes, {"a": "int8", "b": "int4"}, marks))


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("spans")
    write_files(folder)
    return folder


def delta_chunks(files, out, update, encoding="int8", **options):
    residuals = {"residual": files / "residual", "next_residual": out / "residual"}
    return encode_delta(update, files / "base", DeltaRules(encoding), **residuals, **options).chunks


def patch_chunks(files, **options):
    patch = GrowingFile(files / "patch", (files / "patch").stat().st_size)
    patch.extend_to(patch.size)
    return apply_patch(files / "base", patch, **options)


def masked(files, out, update, scale=SCALE, **options):
    tensors = pair_tensors(update, files / "base", DeltaRules(None))
    return write_masked(out / "masked", tensors, scale, STREAMS, {}, **options).read_bytes()


def digests(files, out, **options):
    trained = files / "trained"
    written = {
        "bf16": b"".join(delta_chunks(files, out, trained, "bf16", **options)),
        "int8": b"".join(delta_chunks(files, out, trained, **options)),
        "residual": (out / "residual").read_bytes(),
        "patched": b"".join(patch_chunks(files, **options)),
        "masked": masked(files, out, trained, **options),
    }
    return {name: hashlib.sha256(data).hexdigest()[:16] for name, data in written.items()}


def helpers():
    return [thread for thread in threading.enumerate() if thread.name == "gradsharding-spans"]


@crossed(threads=THREADS, kernels=["auto", "numpy"])
def test_bits_are_those_of_the_release(files, tmp_path, monkeypatch, threads, kernels):
    monkeypatch.setenv("GRADSHARDING_KERNELS", kernels)
    assert digests(files, tmp_path, threads=threads) == RELEASED


def test_tensors_in_memory_give_the_same_bits(files, tmp_path):
    with local_update(model(1)) as local:
        data = masked(files, tmp_path, local.weights, threads=5)
    assert hashlib.sha256(data).hexdigest()[:16] == RELEASED["masked"]
    with local_update(model(1)) as local:
        deque(delta_chunks(files, tmp_path, local.weights, threads=5), 0)
    data = (tmp_path / "residual").read_bytes()
    assert hashlib.sha256(data).hexdigest()[:16] == RELEASED["residual"]


@pytest.mark.parametrize("threads", THREADS)
def test_first_bad_value_is_reported_and_the_threads_end(files, tmp_path, threads):
    diverged = model(1)
    diverged["a"][4 * SPAN - 1] = np.nan
    diverged["b"][:] = np.nan
    update = tmp_path / "diverged"
    update.write_bytes(encoded_update(diverged, metadata={}))
    first = f"'a' .*element {4 * SPAN - 1}"
    with pytest.raises(NonFiniteDelta, match=first):
        deque(delta_chunks(files, tmp_path, update, threads=threads), 0)
    with pytest.raises(ValueOutOfRange, match=first):
        masked(files, tmp_path, update, threads=threads)
    assert helpers() == []
    assert list(tmp_path.iterdir()) == [update]


def test_rounding_warning_does_not_depend_on_the_threads(files, tmp_path):
    messages = set()
    for threads in THREADS:
        with pytest.warns(ModelWarning, match="of its norm") as caught:
            masked(files, tmp_path, files / "trained", Scale(1, 2**20, 8.0), threads=threads)
        messages.add(str(caught[0].message))
    assert len(messages) == 1


def test_closing_the_chunks_ends_the_threads(files, tmp_path):
    encoding = delta_chunks(files, tmp_path, files / "trained", threads=3)
    for chunks in (encoding, patch_chunks(files, threads=3)):
        next(chunks)  # the header
        next(chunks)
        assert len(helpers()) == 2
        chunks.close()
        assert helpers() == []
    assert list(tmp_path.iterdir()) == []


def test_only_the_consumer_waits_for_a_patch_that_fails_to_arrive(files):
    waiting = set()

    class BreaksOff(GrowingFile):
        def wait(self, end):
            if end > 3 * SPAN:
                waiting.add(threading.current_thread())
                raise UpdateError("the download failed")

    patch = BreaksOff(files / "patch", (files / "patch").stat().st_size)
    with pytest.raises(UpdateError, match="the download failed"):
        deque(apply_patch(files / "base", patch, threads=5), 0)
    assert waiting == {threading.current_thread()}
    assert helpers() == []


def test_memory_with_the_most_threads_is_a_fraction_of_one_tensor(tmp_path):
    size = 256 * SPAN
    header = json.dumps({"w": {"dtype": "F32", "shape": [size], "data_offsets": [0, 4 * size]}})
    base = tmp_path / "base"
    base.write_bytes(len(header).to_bytes(8, "little") + header.encode())
    os.truncate(base, 8 + len(header) + 4 * size)
    tracemalloc.start()
    try:
        deque(encode_delta(base, base, DeltaRules("int8"), threads=MAX_THREADS).chunks, 0)
        assert tracemalloc.get_traced_memory()[1] < 32 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("cpus", "elements", "threads"),
    [(1, 10**10, 1), (2, 10**10, 2), (128, 10**10, MAX_THREADS), (128, 10**6, 1), (2, 0, 1)],
)
def test_threads_follow_the_usable_cpus_and_the_size(monkeypatch, cpus, elements, threads):
    monkeypatch.setattr(os, "process_cpu_count", lambda: cpus)
    assert threads_for(elements) == threads
