"""Encoded updates give the results of their decoded values, however they are read."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest
from support.reducer import encoded
from support.reducer.encoded import ENCODINGS, make_task, plain, quantized, run_locally
from support.reducer.object_server import ObjectServer
from support.soak_cases import soak_except

from gradsharding_reducer.findings import BadKind, BadValue
from gradsharding_reducer.in_process import reduce_in_process
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reading.stored import StoredRanges
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import Outcome, ReduceTask, SourceObject, Tuning

pytestmark = pytest.mark.usefixtures("either_kernels")

MODEL = [("F32", 9000), ("I64", 1), ("F32", 300), ("BF16", 4100), ("BOOL", 3), ("F16", 777), ("F64", 513)]  # fmt: skip
WORKS = (None, "Norms", "Distances")


@pytest.fixture
def server():
    with ObjectServer() as server:
        yield server


def mixed_updates(rng):
    mixes = [
        ["int8"],
        ["int8"],
        ["int4"],
        ["F64"],
        *rng.choice(ENCODINGS, (2, len(MODEL))).tolist(),
    ]
    return encoded.random_updates(rng, MODEL, [*mixes, [dtype for dtype, _ in MODEL]])


def run_on(server, task, objects):
    """Run a task as a reducer receives it, and return the output's bytes and the result."""
    read = tuple(
        replace(source, objects=(SourceObject(server.url(url), server.put(url, body)),))
        for source, (url, body) in zip(task.read, objects.items(), strict=True)
    )
    sources, step = read[: len(task.sources)], task.server and replace(task.server, base=read[-1])
    parts = tuple(replace(part, url=part.url and server.url(part.url)) for part in task.parts)
    sent = replace(task, sources=sources, server=step, parts=parts, record_url=server.url("record"))
    result = reduce(ReduceTask.from_json(sent.to_json()), AllowedOrigins((server.origin,)))
    return b"".join(server.objects.get(part.url, b"") for part in task.parts), result


def test_mixed_dtypes_average_exactly():
    updates = [[plain("F32", [1])], [plain("F32", [2])], [plain("BF16", [6])]]
    output, _ = run_locally(*make_task([("F32", 1)], updates))
    assert np.frombuffer(output, "<f4").tolist() == [3]


@pytest.mark.parametrize("seed", soak_except(range(6), *range(2)))
def test_mean_is_independent_of_blocks_and_parts(server, seed):
    rng = np.random.default_rng(seed)
    updates = mixed_updates(rng)
    weights = rng.integers(1, 1000, len(updates)).tolist()
    tuning = Tuning(int(rng.choice([4096, 5000, 1 << 16])), int(rng.integers(1, 9)), seed % 2 == 0)
    task, objects = make_task(MODEL, updates, weights, is_reversed=seed % 3 == 0, tuning=tuning)
    task = encoded.in_parts(task, rng, seed)
    output, result = run_on(server, task, objects)
    assert output == encoded.weighted_mean(MODEL, updates, weights)
    assert result.bytes_read == sum(len(one.data) for update in updates for one in update)
    assert run_locally(task, objects)[0] == output


def test_shards_may_split_a_quantization_block(server):
    rng = np.random.default_rng(0)
    updates = mixed_updates(rng)
    task, objects = make_task(MODEL, updates)
    shards = [replace(task, parts=(part,)) for part in encoded.in_parts(task, rng, 4).parts]
    output = b"".join(run_on(server, shard, objects)[0] for shard in shards)
    assert output == encoded.weighted_mean(MODEL, updates, [1] * len(updates))


@pytest.mark.parametrize("measure", ["Norms", "Distances"])
@pytest.mark.parametrize("range_bytes", [32768, 50_000])
def test_measurements_equal_those_of_decoded_values(server, measure, range_bytes):
    rng = np.random.default_rng(range_bytes)
    updates = mixed_updates(rng)
    expected, _ = run_locally(*make_task(*encoded.as_f64(MODEL, updates), measure=measure))
    task, objects = make_task(MODEL, updates, measure=measure, tuning=Tuning(range_bytes, 2, True))
    task = encoded.in_parts(task, rng, 3, tile=4096)
    assert encoded.sums_of(run_on(server, task, objects)[1]) == expected
    assert run_locally(task, objects)[0] == expected


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_streamed_update_takes_one_request(server, is_interrupted):
    def cut_short(handler):
        body = server.objects["update-0"]
        first = len(encoded.FRONT)
        handler.send_response(206)
        handler.send_header("Content-Length", str(len(body) - first))
        handler.send_header("Content-Range", f"bytes {first}-{len(body) - 1}/{len(body)}")
        handler.end_headers()
        handler.wfile.write(body[first : first + 3000])
        handler.close_connection = True

    rng = np.random.default_rng(0)
    updates = mixed_updates(rng)
    task, objects = make_task(MODEL, updates, tuning=Tuning(4100, 3, True))
    if is_interrupted:
        server.faults = lambda _, path, nth: cut_short if (path, nth) == ("update-0", 1) else None
    output, result = run_on(server, encoded.in_parts(task, rng, 40), objects)
    assert output == encoded.weighted_mean(MODEL, updates, [1] * len(updates))
    assert result.gets == len(updates) + is_interrupted


@pytest.mark.parametrize("measure", WORKS)
@pytest.mark.parametrize("scale", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("encoding", ["int8", "int4"])
def test_non_finite_scale_is_a_bad_value(encoding, scale, measure):
    good, bad = (quantized(encoding, np.ones(600), [1, s, 1]) for s in (1, scale))
    for updates, sources in (([good, bad, good], [1]), ([bad, bad], [0, 1])):
        _, result = run_locally(*make_task([("F32", 600)], [[u] for u in updates], measure=measure))
        assert result.bad == tuple(BadValue(i, 1024, BadKind.SCALE_NOT_FINITE) for i in sources)


@pytest.mark.parametrize("measure", WORKS)
@pytest.mark.parametrize(
    ("dtype", "width", "limit"),
    [("F16", 2, 65520.0), ("BF16", 2, 2.0**128 - 2.0**119), ("F32", 4, 2.0**128 - 2.0**103)],
)
def test_value_that_rounds_to_infinity_is_bad(dtype, width, limit, measure):
    fits = np.nextafter(limit, 0)
    assert np.isfinite(plain(dtype, [fits, limit]).values).tolist() == [True, False]
    codes = np.zeros(300)
    codes[[5, 7]] = 1, -2
    updates = [
        [plain("F64", np.full(300, fits))],
        [plain("F64", np.where(np.arange(300) == 9, -limit, 0))],
        [quantized("int4", codes, [min(limit * 0.6, 3e38), 1])],
    ]
    _, result = run_locally(*make_task([(dtype, 300)], updates, measure=measure))
    kind = BadKind.OVERFLOWS_OUTPUT
    assert result.bad == (BadValue(1, 9 * width, kind), BadValue(2, 7 * width, kind))


@pytest.mark.parametrize("measure", WORKS)
def test_padding_codes_are_ignored(measure):
    update = [quantized("int8", np.ones(257), [1, 60_000], padding=127)]
    _, result = run_locally(*make_task([("F16", 257)], [update, update], measure=measure))
    assert result.outcome is Outcome.DONE


def test_infinity_shared_across_dtypes_is_kept():
    updates = [[plain(dtype, [-np.inf, 2])] for dtype in ("F64", "F32", "BF16", "F16")]
    output, result = run_locally(*make_task([("F32", 2)], updates))
    assert (np.frombuffer(output, "<f4").tolist(), result.bad) == ([-np.inf, 2], ())


@pytest.mark.parametrize("measure", [None, "Distances"])
@pytest.mark.parametrize(
    ("odd", "bad"),
    [
        (1e300, [(1, BadKind.OVERFLOWS_OUTPUT)]),
        (np.nan, [(1, BadKind.NON_FINITE)]),
        (1.0, [(0, BadKind.NON_FINITE), (2, BadKind.NON_FINITE)]),
    ],
)
def test_only_a_valid_number_contradicts_an_infinity(odd, bad, measure):
    updates = [[plain("BF16", [0, np.inf])], [plain("F64", [0, odd])], [plain("F32", [0, np.inf])]]
    _, result = run_locally(*make_task([("F32", 2)], updates, measure=measure))
    assert result.bad == tuple(BadValue(source, 4, kind) for source, kind in bad)


def test_identical_runs_are_compared_in_encoded_updates():
    rng, model = np.random.default_rng(0), [("F32", 700), ("U8", 50)]
    updates = encoded.random_updates(rng, model, [["int4"], ["F32"], ["BF16"]])
    for update in updates:
        update[1] = plain("U8", np.arange(50))
    output, _ = run_locally(*make_task(model, updates, treatments="ci"))
    assert output == encoded.weighted_mean(model, updates, [1, 1, 1])
    updates[2][1] = plain("U8", np.minimum(np.arange(50), 9))
    _, result = run_locally(*make_task(model, updates, treatments="ci"))
    assert [(one.source, one.offset) for one in result.variants] == [(2, 2810)]


@pytest.mark.parametrize("tile", [1, 256])
def test_stored_ranges_fit_the_planned_slots(tile):
    task, _ = make_task(MODEL, mixed_updates(np.random.default_rng(0)), tuning=Tuning(5000, 2))
    stored = StoredRanges(task)
    blocks = list(stored.blocks(0, task.parts[0].end, 5000, tile))
    assert [block.start for block in blocks[1:]] == [block.end for block in blocks[:-1]]
    assert sum(block.elements for block in blocks) == sum(count for _, count in MODEL)
    assert 4000 < stored.survey(blocks).range_bytes <= 5000
    assert blocks[0].elements == 625 // tile * tile


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("prefetch", [1, 2, 7])
def test_small_updates_get_more_slots_in_the_same_memory(server, prefetch, is_streamed):
    rng, model = np.random.default_rng(0), [("F32", 9000), ("F32", 5000)]
    *updates, base = encoded.random_updates(rng, model, [["int8"]] * 9 + [["int4"], ["F32"]])
    task, objects = make_task(model, updates, tuning=Tuning(8192, prefetch, is_streamed))
    task, objects = encoded.with_base(encoded.in_parts(task, rng, 2), objects, base)
    stored = StoredRanges(task)
    slots = stored.slots(stored.survey(stored.blocks(0, 56_000, 2048)))
    assert slots.number > prefetch + 1
    assert slots.reserved == (8192,)
    assert slots.number * slots.length <= (prefetch + 1) * 8192
    means = [sum(update[i].values for update in updates) / len(updates) for i in range(2)]
    expected = np.concatenate([one.values + mean for one, mean in zip(base, means, strict=True)])
    assert run_on(server, task, objects)[0] == expected.astype("<f4").tobytes()


def test_block_has_at_least_one_tile():
    task, _ = make_task([("F16", 9000)], [[plain("F64", np.ones(9000))]], tuning=Tuning(4096, 2))
    blocks = StoredRanges(task).blocks(0, 18_000, 9000, 4096)
    assert [block.elements for block in blocks] == [4096, 4096, 808]


@pytest.mark.parametrize("measure", WORKS)
def test_decoding_allocates_no_block_sized_memory(measure):
    model = [("F32", 1 << 19)]
    updates = encoded.random_updates(
        np.random.default_rng(0), model, [["int8"], ["int4"], ["BF16"]]
    )
    task, objects = make_task(model, updates, measure=measure, tuning=Tuning(2 << 20, 2))
    views = {url: memoryview(body) for url, body in objects.items()}

    def read(url, offset, view):
        view[:] = views[url][offset : offset + len(view)]

    tracemalloc.start()  # The planned buffers are a mapping, which it does not trace.
    try:
        reduce_in_process(task, read, lambda *_: None)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 400_000
