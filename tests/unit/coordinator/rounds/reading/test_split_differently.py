"""Sites may split one model into files of any size, which also changes the order of its tensors."""

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save
from support.round_kit import PREFIX, assert_mean, make_round, run, spec
from support.sweeps import soak

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.reading import header_worker
from gradsharding._coordinator.rounds.reading.headers import Headers, NoRoomError
from gradsharding._coordinator.rounds.reading.memory.reading_room import ReadingRoom
from gradsharding._coordinator.rounds.reading.update_reader import parse_directly
from gradsharding._tools.verification.verify import verify
from gradsharding.formats import safetensors
from gradsharding.formats.names import INDEX_NAME

COUNT = 1000
KINDS = [(f"layer.{number}", "F32", (1 + number % 3,)) for number in range(COUNT)]


@pytest.fixture(autouse=True)
def _end_worker():
    yield
    header_worker.end()


def model(seed, count=COUNT):
    random = np.random.default_rng(seed)
    return {name: random.standard_normal(shape, np.float32) for name, _, shape in KINDS[:count]}


def upload_folders(bucket, sites, count=COUNT):
    """Fill two files for the first site, and one more for each next. Each is sorted by name."""
    for site in range(sites):
        values = model(site, count)
        files = site + 2
        weight_map = {
            name: f"model-{1 + number * files // count:05}-of-{files:05}.safetensors"
            for number, name in enumerate(values)
        }
        for file in set(weight_map.values()):
            held = {name: values[name] for name in values if weight_map[name] == file}
            bucket.put(f"{PREFIX}{site}/{file}", save(held))
        index = {"metadata": {"num_examples": 10}, "weight_map": weight_map}
        bucket.put(f"{PREFIX}{site}/{INDEX_NAME}", json.dumps(index).encode())


def parse(parser, kinds):
    header = safetensors.write_packed(kinds, {})
    data_bytes = sum(4 * length for _, _, (length,) in kinds)
    return parser(safetensors, header, len(header) + data_bytes).tensors


def rotated(by, kinds=KINDS):
    return kinds[by:] + kinds[:by]


def renamed(prefix, kinds=KINDS):
    return [(prefix + name, dtype, shape) for name, dtype, shape in kinds]


def test_files_of_a_folder_take_no_room_beside_their_joined_header(bucket):
    upload_folders(bucket, 3, count=20)
    collector = Collector(bucket, PREFIX, "Uniform")
    collector._headers._max_tensors = 3 * 20
    assert len(collector.collect().accepted) == 3


def test_other_orders_fit_where_other_layouts_would_not(bucket):
    upload_folders(bucket, 8)
    collector = Collector(bucket, PREFIX, "Uniform")
    collector._headers._max_tensors = 2 * COUNT
    assert len(collector.collect().accepted) == 8


def test_round_averages_other_orders_into_a_split_output(bucket, platform):
    upload_folders(bucket, 3)
    assert run(make_round(bucket, wait=False), platform).succeeded
    assert_mean(bucket, [(model(site), 10) for site in range(3)])
    key = "split/model.safetensors.index.json"
    wanted = spec(output_key=key, output_split="AsUpdates")
    assert run(make_round(bucket, "split", wait=False, spec=wanted), platform).succeeded
    assert verify(bucket, bucket, key).difference is None


@pytest.mark.parametrize(
    "last",
    [KINDS[-1], ("other", "F32", (1,)), ("layer.999", "I32", (1,)), ("layer.999", "F32", (2,))],
    ids=["same", "name", "dtype", "shape"],
)
def test_other_order_reads_as_it_was_parsed(last):
    headers = Headers(parse_directly)
    parse(headers.parse, KINDS)
    kinds = rotated(7, [*KINDS[:-1], last])
    found = parse(headers.parse, kinds)
    expected = parse(parse_directly, kinds)
    assert tuple(found) == expected
    assert (len(found), found[-1], found[3:5]) == (COUNT, expected[-1], expected[3:5])
    assert parse(headers.parse, kinds) is found


def test_orders_are_limited_too():
    headers = Headers(parse_directly, max_tensors=COUNT + COUNT // 5)
    for by in range(3):
        parse(headers.parse, rotated(by))
    with pytest.raises(NoRoomError):
        parse(headers.parse, rotated(3))
    assert headers.evicted() == []


def test_order_that_does_not_fit_leaves_its_original():
    headers = Headers(parse_directly, max_tensors=COUNT)
    parse(headers.parse, KINDS)
    with pytest.raises(NoRoomError):
        parse(headers.parse, rotated(1))
    assert headers.evicted() == []


def test_large_layout_is_evicted_with_its_orders():
    headers = Headers(parse_directly, max_tensors=3 * COUNT + COUNT // 2)
    large = renamed("a") + renamed("b") + renamed("c")
    hostile = [parse(headers.parse, rotated(by, large)) for by in range(2)]
    parse(headers.parse, KINDS)
    assert headers.evicted() == hostile


def test_original_counts_as_long_as_an_order_refers_to_it():
    headers = Headers(parse_directly, max_tensors=2 * COUNT)
    parse(headers.parse, KINDS)
    headers.keep_only([parse(headers.parse, rotated(1))])
    with pytest.raises(NoRoomError):
        parse(headers.parse, renamed("other."))


def test_cache_of_files_is_limited():
    headers = Headers(parse_directly)
    files = [renamed(f"{number}.") for number in range(21)]
    found = [parse(headers.parse_file, kinds) for kinds in files]
    assert parse(headers.parse_file, files[0]) is found[0]
    assert parse(headers.parse_file, files[-1]) is not found[-1]


def test_small_indexes_share_the_room_of_their_round():
    """Otherwise every thread could hold the headers of a folder with 30,000 tensors."""
    room = ReadingRoom(1000)
    both_inside = threading.Barrier(2)

    def read():
        with room.keep_index(600), pytest.raises(threading.BrokenBarrierError):
            both_inside.wait(0.2)

    with ThreadPoolExecutor(2) as pool:
        for result in [pool.submit(read), pool.submit(read)]:
            result.result()


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("sites", [3, soak(8), soak(20)])
@pytest.mark.slow
def test_kimi_folders_fit_the_operator(sites):
    command = [sys.executable, "-m", "support.large_folders", str(sites)]
    result = json.loads(subprocess.check_output(command, cwd=Path(__file__).parents[4]))
    assert result["accepted"] == sites
    assert result["peak MiB"] < 512 - 227, "the chart's limit, less the peak of 300 series"
