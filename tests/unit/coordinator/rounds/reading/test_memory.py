"""What a site uploads cannot take the memory that the operator needs for other federations."""

import json
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from support import hostile_documents as hostile
from support.memory_store import MemoryStore
from support.sweeps import soak

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.rounds.checks.expected_model import ExpectedModel
from gradsharding._coordinator.rounds.collection.collect import Collector, UpdateRules
from gradsharding._coordinator.rounds.reading import header_worker
from gradsharding._coordinator.rounds.reading.memory import reading_room
from gradsharding._coordinator.rounds.reading.memory.tensor_limit import (
    check_tensor_count,
    counted,
)
from gradsharding.formats import HEADER_LIMIT, safetensors
from gradsharding.formats.checkpoint import parse_index
from gradsharding.formats.metadata.encoding import EncodedTensor, describe
from gradsharding.formats.metadata.patch import PATCH
from gradsharding.formats.model_config import meaning_with_order

SPARE_MIB = 512 - 227
"""The chart's limit, less the peak of 300 series in the benchmarks."""

EXPERT = "model.layers.10.mlp.experts.%d.up_proj.weight"


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        yield store.bucket("federation")
    header_worker.end()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits the parser's memory")
@pytest.mark.parametrize(
    "uploads",
    [
        "many_keys long_config",
        soak(3 * "many_keys many_tensors long_names long_mark long_index long_config not_json "),
    ],
    ids=["some", "all"],
)
@pytest.mark.slow
def test_hostile_uploads_to_many_rounds_fit_beside_300_series(uploads):
    command = [sys.executable, "-m", "support.hostile_rounds", *uploads.split()]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[4])
    result = json.loads(output)
    assert result["peak MiB"] < SPARE_MIB
    for accepted in result["accepted"]:
        assert {"u/b.safetensors", "u/c.safetensors"} <= set(accepted)


@pytest.mark.parametrize(
    ("name", "count", "note"),
    [(EXPERT, 140_000, ""), soak(EXPERT, 140_000, hostile.WIDE), soak("%d", 219_000, "")],
)
@pytest.mark.slow
def test_largest_model_fits_the_parser(name, count, note):
    tensors = [(name % number, "BF16", (8, 64)) for number in range(count)]
    header = safetensors.write_packed(tensors, {"note": "____"})
    header = header.replace(b"____", note.encode().ljust(4))
    assert 0.95 * HEADER_LIMIT < len(header) <= HEADER_LIMIT
    parsed = header_worker.parse_in_subprocess(safetensors, header, len(header) + 1024 * count)
    assert [tensor[:3] for tensor in parsed.tensors] == tensors


@pytest.mark.soak
def test_largest_encoded_update_fits_the_parser():
    tensor = EncodedTensor("int8", "F32", (512, 512))
    encoded = {str(number): tensor for number in range(140_000)}
    dtype, shape = tensor.stored
    header = safetensors.write_packed([(name, dtype, shape) for name in encoded], describe(encoded))
    assert 0.95 * HEADER_LIMIT < len(header) <= HEADER_LIMIT
    size = len(header) + shape[0] * len(encoded)
    parsed = header_worker.parse_in_subprocess(safetensors, header, size)
    assert len(parsed.encodings) == len(encoded)


def test_rounds_take_turns_to_read_the_largest_headers(bucket):
    bucket.put("u/a.safetensors", hostile.not_json()[".safetensors"])
    both_reading = threading.Barrier(2)

    def read(*_range):
        with suppress(threading.BrokenBarrierError):
            both_reading.wait(0.2)
        return b""

    bucket.read = read
    rounds = [Collector(bucket, "u/", "Uniform") for _ in range(2)]
    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(Collector.collect, rounds))
    assert [result.found for result in results] == [1, 1]
    assert both_reading.broken


@pytest.mark.parametrize("method", ["take", "keep_index"])
def test_round_with_many_large_documents_lets_another_round_read(method):
    busy = reading_room.ReadingRoom(HEADER_LIMIT)
    other = reading_room.ReadingRoom(HEADER_LIMIT)
    shared = [reading_room._large_documents, reading_room._large_indexes]
    budgets = [busy._documents, busy._indexes, *shared]
    order = []

    def waiting(budget):
        with budget._changed:
            return len(budget._queue)

    def read(room, size):
        with getattr(room, method)(size):
            order.append(room)

    # The second request would fit at once, and the last one arrives behind the busy round's rest.
    half = HEADER_LIMIT // 2
    third = reading_room.ReadingRoom(HEADER_LIMIT)
    requests = [(other, HEADER_LIMIT), *5 * [(busy, half)], (third, HEADER_LIMIT)]
    with ThreadPoolExecutor(len(requests)) as pool, getattr(busy, method)(half):
        for count, request in enumerate(requests, 1):
            pool.submit(read, *request)
            while len(order) + sum(map(waiting, budgets)) < count:
                time.sleep(0.001)
    assert order == [other, busy, third, *4 * [busy]]


def test_interrupted_request_does_not_answer_the_next(bucket):
    def parse(name):
        text = json.dumps({"weight_map": {name: hostile.PIECE}})
        return header_worker.index_in_subprocess(text.encode().ljust(100_000))

    parse("first")
    child = header_worker._process._child
    child.stdout = Mock(wraps=child.stdout)
    child.stdout.read.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        parse("interrupted")
    child.stdout.read.side_effect = None
    assert parse("next").tensors == {hostile.PIECE: {"next"}}


def test_long_index_and_config_mean_the_same_in_the_subprocess():
    weight_map = {EXPERT % number: hostile.PIECE for number in range(2000)}
    index = json.dumps({"metadata": {"num_examples": 7}, "weight_map": weight_map}).encode()
    assert header_worker.index_in_subprocess(index) == parse_index(index)
    labels = {number: f"class {number}" for number in range(21_841)}
    files = {"config.json": json.dumps({"id2label": labels, "norm_eps": 1e-5}).encode()}
    assert header_worker.meaning_in_subprocess(files) == meaning_with_order(files)


@pytest.mark.parametrize(
    ("upload", "size"), [(hostile.many_tensors, 600_000), (hostile.long_names, 2_000_000)]
)
def test_update_far_beyond_the_model_is_not_kept(bucket, upload, size):
    bucket.put("u/a.safetensors", upload(size)[".safetensors"])
    assert Collector(bucket, "u/", "Uniform").collect().accepted, "it may be the model"
    base = TensorLayout.of([("bias", "F32", (8,))])
    (rejection,) = Collector(bucket, "u/", "Uniform").collect(base).rejected
    assert "memory" in rejection.reason


def test_rejection_is_the_same_on_every_python(bucket):
    """Its text is part of a plan's digest, and strings became smaller in Python 3.12."""
    tensors = [(str(number).ljust(number % 400), "U8", (1,)) for number in range(10_000)]
    bucket.put("u/a.safetensors", safetensors.write_packed(tensors, {}) + bytes(len(tensors)))
    base = TensorLayout.of([("bias", "F32", (8,))])
    (rejection,) = Collector(bucket, "u/", "Uniform").collect(base).rejected
    assert "11450 tensors" in rejection.reason


def test_file_that_is_no_model_does_not_limit_updates(bucket):
    bucket.put("patch.safetensors", hostile.update_file(metadata=f'"{PATCH}":"{{}}"'))
    bucket.put("u/a.safetensors", hostile.many_tensors(600_000)[".safetensors"])
    rules = UpdateRules(expected=ExpectedModel(bucket, "patch.safetensors"))
    assert Collector(bucket, "u/", "Uniform", rules).collect().accepted


def test_update_may_split_the_fused_experts_of_its_model():
    matrices = 3 * 48
    fused = TensorLayout.of((str(number), "BF16", (128, 768, 2048)) for number in range(matrices))
    split = TensorLayout.of(
        (EXPERT % number, "BF16", (768, 2048)) for number in range(128 * matrices)
    )
    check_tensor_count(counted(split.tensors), lambda: fused.tensors)


def test_metadata_of_many_small_files_is_limited_together(bucket):
    metadata = hostile.entries('"%s":"ab"', 60_000)
    weight_map = {f"w{n}": f"model-{n:05}-of-00050.safetensors" for n in range(1, 51)}
    for name, file in weight_map.items():
        bucket.put(f"u/a/{file}", hostile.update_file(hostile.BIAS.replace("bias", name), metadata))
    bucket.put("u/a/model.safetensors.index.json", json.dumps({"weight_map": weight_map}).encode())
    (rejection,) = Collector(bucket, "u/", "Uniform").collect().rejected
    assert "__metadata__" in rejection.reason
