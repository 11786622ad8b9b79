"""The time and cost model: worked examples, request counts of a real round, and sizing advice."""

import dataclasses
import re
from collections import Counter

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import AT_ONCE, make_round, run, spec, tensors, upload

from gradsharding._coordinator.planning.estimates import cost
from gradsharding._coordinator.planning.estimates.compare import (
    TIME_TOLERANCE,
    Estimate,
    compare,
    knee,
    pareto,
)
from gradsharding._coordinator.planning.estimates.cost import Work, effort, of_updates, shard_time
from gradsharding._coordinator.planning.estimates.cpu import FOR_SHARD_COUNTS, CpuTimes
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.cheapest import CPU_TO_COMPARE, CPU_TO_READ
from gradsharding._coordinator.planning.sizing.task_size import Tasks
from gradsharding._coordinator.platforms.aws_lambda.prices import MEMORIES, estimate
from gradsharding.api.platforms import LAMBDA
from gradsharding.errors import RoundFailed
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.measurements import MEASUREMENTS
from gradsharding_reducer.methods.work import work_of
from gradsharding_reducer.task import Extent, Noise, Run

VGG = Work(537_206_056, 8_000, 20, timeout_seconds=300)

RATES = cost.aws_rates(LAMBDA.capabilities, FOR_SHARD_COUNTS)
"""The worked examples use the coefficients that never change."""


def row(seconds, usd, memory_mib=128):
    return Estimate(memory_mib, 1, memory.Sizing(1, 1, 1), seconds, seconds, 1, 0, 0, usd, 0.0)


# One shard


def test_shard_time_worked_example():
    work = Work(150_000_000, 0, 10)
    one = shard_time(work, memory.Sizing(75_000_000, 8_000_000, 4), 1769, 2, 150_000_000, RATES)
    # 1.5 GB at 75 MB/s, in twenty blocks of 1 s; a PUT of 75 MB over one connection of 60 MB/s,
    # with 0.12 s of hashing
    upload = 0.074 + 1.25 + 0.12
    # the first waits for the end of the next block, the second for nothing; start and record
    assert one.seconds == pytest.approx(20.0 + (upload - 1.0) + upload + (0.5 + 0.074))
    assert one.calls == 1


def test_single_block_parts_hide_all_but_last_upload():
    work = Work(80_000_000, 0, 20)
    one = shard_time(work, memory.Sizing(8_000_000, 8_000_000, 4), 1769, 10, 80_000_000, RATES)
    # ten blocks of 2.1 s, and an upload takes 0.2
    assert one.seconds == pytest.approx(1.6e9 / 75e6 + (0.074 + 8 / 60 + 0.0128) + 0.574)


def test_hashing_shares_cpu_with_fold():
    work = Work(100_000_000, 0, 10)
    share = 44.225 / 1769  # a fortieth
    one = shard_time(work, memory.Sizing(50_000_000, 8_000_000, 16), 44.225, 2, 100_000_000, RATES)
    busy = (1e9 * CPU_TO_READ + 0.05 * 1.6) / share
    upload = 0.074 + 50 / 60 + 0.05 * 1.6 / share
    assert one.seconds == pytest.approx(busy + max(0, upload - busy / 14) + upload + 0.574)


def test_busiest_shard_determines_duration():
    """Only the last twentieth of the model is aggregated, all of it by one of 16 functions."""
    size, sources = 8_000_000_000, 20
    tasks = Tasks(
        keys=["k"] * sources,
        output_keys=["o"],
        extents=[(Extent(0, size // 20, 0, 0),)] * sources,
        runs=(Run("F32", size - size // 20, size),),
        size=size,
        header_bytes=0,
        sources=sources,
    )
    read = sources * size // 20
    work = Work(size, 0, sources, tasks=tasks, read_bytes=read)
    seconds = effort(work, 1769, 16, 16, RATES).seconds
    assert seconds > 0.9 * read / RATES.function_rate


def test_unread_bytes_cost_no_time():
    """FedAdam without previous state, on 10 updates that each cover a tenth of the base."""
    size, adam = 100_000_000, METHODS["FedAdam"]
    whole = Work(size, 0, 10, method=adam)
    assert dataclasses.replace(whole, read_bytes=13 * size).readings == whole.readings == 13
    less = Work(size, 0, 10, method=adam, read_bytes=2 * size)
    cut = memory.Sizing(50_000_000, 8_000_000, 4), 1769, 2, size, RATES
    saved = shard_time(whole, *cut).seconds - shard_time(less, *cut).seconds
    assert saved == pytest.approx(11 * size / RATES.function_rate, rel=0.1)
    gets = [effort(work, 512, 2, 2, RATES).gets for work in (whole, less)]
    assert gets[0] - gets[1] == 11 * 4  # parts, of one range each


def test_single_connection_pays_latency_per_request():
    work = Work(6_000_000, 0, 10)
    one = shard_time(work, memory.Sizing(6_000_000, 6_000_000, 1), 1769, 1, 6_000_000, RATES)
    # ten times 0.1 s of reading after 0.074 s of waiting
    assert one.seconds == pytest.approx(10 * 0.174 + (0.074 + 0.1 + 0.0096) + 0.574)


def test_small_cpu_share_limits_throughput():
    work = Work(100_000_000, 0, 10)
    sizing = memory.Sizing(100_000_000, 8_000_000, 16)
    share = 44.225 / 1769  # a fortieth
    one = shard_time(work, sizing, 44.225, 1, 100_000_000, RATES)
    assert one.seconds == pytest.approx(
        1e9 * CPU_TO_READ / share + (0.074 + 100 / 60 + 0.16 / share) + 0.574
    )


@pytest.mark.parametrize("parts", [1, 4])
def test_cpu_bound_compressed_shard_takes_its_cpu_time_over_its_share(parts):
    cpu = CpuTimes(read=2e-9, write=6e-9, decode={"int1": 1e-9}, quantize={"int1": 10e-9})
    size = 400_000_000
    work = Work(size, 0, 10, read_bytes=size, saved_bytes=9 * size)
    work = dataclasses.replace(work, decoded={"int1": 10**9}, quantized={"int1": 10**8})
    sizing = memory.Sizing(size // parts, 8_000_000, 4)
    found = shard_time(work, sizing, 176.9, parts, size, dataclasses.replace(RATES, cpu=cpu))
    # CPU seconds to read, decode, quantize and write, on a tenth of a core
    assert found.seconds == pytest.approx((0.8 + 1.0 + 1.0 + 2.4) * 10, rel=0.03)


def test_noise_adds_cpu_time():
    mean = METHODS["FedAvg"]
    clipped = work_of(mean, factors=[1.0] * 10, has_base=False)
    noisy = work_of(mean, factors=[1.0] * 10, has_base=False, noise=Noise("", 1.0))
    sizing = memory.Sizing(100_000_000, 8_000_000, 4)
    plain, more = (
        shard_time(Work(100_000_000, 0, 10, method=one), sizing, 442.25, 1, 100_000_000, RATES)
        for one in (clipped, noisy)
    )
    # 12 CPU seconds a GB, by a quarter of a processor; the upload hides behind a longer block
    assert more.seconds - plain.seconds == pytest.approx(0.1 * 12 * 4, rel=0.05)


def test_distances_add_cpu_time_per_pair():
    sizing = memory.Sizing(100_000_000, 8_000_000, 4)
    norms, distances = (
        shard_time(Work(100_000_000, 0, 10, method=one), sizing, 1769, 1, 100_000_000, RATES)
        for one in (MEASUREMENTS["Norms"], MEASUREMENTS["Distances"])
    )
    assert distances.seconds - norms.seconds == pytest.approx(45 * 1e8 * CPU_TO_COMPARE)


def test_long_shard_resumes_in_another_invocation():
    sizing = memory.Sizing(16 << 20, 8 << 20, 4)
    long = shard_time(VGG, sizing, 512, 33, VGG.size, RATES)
    short = shard_time(
        dataclasses.replace(VGG, timeout_seconds=60), sizing, 512, 33, VGG.size, RATES
    )
    work = 10.744e9 / 75e6
    last = 0.074 + 0.01628 / 0.06 + 0.01628 * 1.6 * 1769 / 512 + 0.574
    assert (long.calls, short.calls) == (1, 3)
    assert long.seconds == pytest.approx(work + last, rel=0.001)
    assert short.seconds == pytest.approx(work + 3 * last, rel=0.001)


# A round


def test_shards_beyond_the_concurrency_run_in_waves():
    all_at_once, in_two = effort(VGG, 256, 16, 16, RATES), effort(VGG, 256, 16, 8, RATES)
    assert in_two.billed_seconds == all_at_once.billed_seconds
    operator = cost.ROUND_WAVES * RATES.request_seconds + 16 * cost.SHARD_SECONDS
    assert 1.9 < (in_two.seconds - operator) / (all_at_once.seconds - operator) < 2


def test_large_update_counts_multipart_requests():
    assert of_updates(16 << 20, clients=20) == (20, 20)
    assert of_updates((5 << 30) + 8, clients=20) == (20, 20 * (81 + 3))


def test_limit_of_a_series_adds_parts():
    assert of_updates(45 << 20, clients=1, max_part=5 << 20).puts == 9 + 3


def test_readers_download_the_patch_or_each_file():
    assert cost.of_readers(2, 5 << 30, patch_bytes=10 << 20) == 2 * 10
    assert cost.of_readers(2, 5 << 30, patch_bytes=1 << 30) == 2 * 32
    assert cost.of_readers(2, 48 << 20, files=3) == 2 * (3 * 2 + 1)


def test_multi_file_update_counts_files_and_index():
    assert of_updates(10 << 30, clients=1, folders=[2]) == (2 + 2, 2 * (80 + 3) + 1)
    assert of_updates(32 << 30, clients=1, folders=[2]) == (2 + 2, 2 * (256 + 3) + 1)
    assert of_updates(1 << 20, clients=5, folders=[2, 4]) == (3 + 4 + 6, 3 + 3 + 5)


def test_effort_rejects_oversized_model():
    with pytest.raises(RoundFailed, match=r"spec\.function\.memoryMiB is 128: set it to"):
        effort(Work(2 << 40, 1000, 20), 128, 4, 4, RATES)


def test_straggling_matches_order_statistics():
    assert cost.straggling(1, spread=0.1) == 1
    # the expected largest of 10 standard normals is 1.5388 (Teichroew 1956)
    assert cost.straggling(10, spread=0.1) == pytest.approx(1.15388, abs=0.002)


@pytest.mark.parametrize(("clients", "shards"), [(2, 1), (5, 1), (3, 3)])
def test_request_counts_match_real_round(clients, shards):
    """Count requests at the store by price class: GET and HEAD, or PUT, POST and LIST."""
    seen = Counter()
    with MemoryStore(before=lambda op, _: seen.update([op])) as store:
        bucket = store.bucket("federation")
        for i in range(clients):
            upload(bucket, f"{i}.safetensors", tensors(i, 4_000_000 if shards > 1 else 3000))
        seen.clear()
        wanted = spec(updates_minCount=clients, updates_maxCount=clients, function_shards=shards)
        finished = run(
            make_round(bucket, spec=wanted), InlinePlatform(store.origin), pauses=AT_ONCE
        )
        made = finished.document
    work = Work(made["output"]["bytes"] - 400, 400, clients, 300, readers=0, shares_view=True)
    found = effort(work, 128, shards, 1, RATES)
    gets = sum(seen[op] for op in ("get", "stat", "read", "read_first", "http GET"))
    puts = seen.total() - gets - seen["delete"]
    assert found.shards == len(made["plan"]["shards"]) == shards
    assert found.gets + clients == pytest.approx(gets, abs=1)  # each has one tensor to sample
    assert found.puts - clients == puts


# Advice


def on_lambda(work, concurrency, **options):
    """Compare options at Lambda's prices."""
    return compare(
        lambda *size: estimate(work, *size, concurrency), concurrency, memories=MEMORIES, **options
    )


def test_the_knee_is_where_the_front_bends():
    front = [row(1, 100), row(2, 11), row(10, 10), row(100, 9.9)]
    assert knee(front) == front[1]


def test_a_straight_front_has_its_knee_at_the_cheapest():
    front = [row(1, 8), row(2, 4), row(4, 2), row(8, 1)]
    assert knee(front) == front[-1]
    assert knee(front[:1]) == front[0]
    assert knee(front[:2]) == front[1]


def test_pareto_keeps_undominated_rows():
    rows = [row(3, 3), row(1, 5), row(2, 4, 256), row(2, 4), row(2.5, 4.5), row(1, 6)]
    assert pareto(rows) == (row(1, 5), row(2, 4), row(3, 3))


def test_comparison_marks_cheapest_fastest_and_knee():
    found = on_lambda(VGG, 16, also=(300, 5))
    assert {r.memory_mib for r in found.rows} >= {128, 300, 10_240}
    assert {r.shards for r in found.rows} >= {1, 5, 16}
    assert found.cheapest.usd == min(r.usd for r in found.rows)
    as_fast = [
        r for r in found.rows if r.seconds <= min(r.seconds for r in found.rows) * TIME_TOLERANCE
    ]
    assert found.fastest.usd == min(r.usd for r in as_fast)
    assert found.knee in pareto(found.rows)
    assert Counter(mark for r in found.rows for mark in found.marks(r)) == {
        "cheapest": 1,
        "fastest": 1,
        "knee": 1,
    }
    knee_row, cheapest, fastest = found.knee, found.cheapest, found.fastest
    figures = [float(figure) for figure in re.findall(r"[0-9]+(?:\.[0-9]+)?", found.why)]
    assert figures == [
        knee_row.memory_mib, knee_row.shards, round(knee_row.seconds, 1), round(cheapest.seconds, 1),
        pytest.approx((knee_row.usd / cheapest.usd - 1) * 100, abs=0.5),
        fastest.memory_mib, fastest.shards, round(knee_row.seconds - fastest.seconds, 1),
        pytest.approx((fastest.usd / knee_row.usd - 1) * 100, abs=0.5),
    ]  # fmt: skip


def test_a_small_model_has_no_more_shards_than_parts():
    found = on_lambda(Work(9 << 20, 1000, 3), 64)
    assert {r.shards for r in found.rows} == {1, 2}


def test_comparison_lists_insufficient_memory_sizes():
    large = Work(2 << 40, 1000, 2)
    found = on_lambda(large, 4)
    assert [memory_mib for memory_mib, _ in found.misfits] == [128, 192, 256]
    for memory_mib, message in found.misfits:
        assert re.search(rf"2048\.0 GiB.*memoryMiB is {memory_mib}\b", message)
    assert min(r.memory_mib for r in found.rows) == 384


def test_comparison_fails_if_nothing_fits():
    with pytest.raises(RoundFailed, match="timeoutSeconds"):
        on_lambda(dataclasses.replace(VGG, timeout_seconds=1), 4)
