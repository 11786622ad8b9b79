"""Cost estimates before a round on Lambda, and measured costs after it."""

import dataclasses
import json
from itertools import pairwise

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import document, make_round, run, spec, tensors, upload

from gradsharding._coordinator.planning.estimates.cost import Work
from gradsharding._coordinator.planning.estimates.cpu import XEON
from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES, estimate, measured_cost
from gradsharding._coordinator.platforms.base import OutOfMemory, Throttled
from gradsharding._coordinator.platforms.registry import measured_cost as cost_of_any
from gradsharding_reducer.task import Runtime

VGG = Work(537_206_056, 8_000, 20, timeout_seconds=300)


# Estimates


def test_estimate_matches_worked_example():
    # 64 MB on one function: two parts, each with one request for each of the two updates.
    found = estimate(Work(64_000_000, 1_000, 2), 512, 1, 1)
    assert (found.sizing.part_bytes, found.sizing.range_bytes) == (32_000_500, 32_002_048)
    # Each client downloads eight ranges, and uploads four parts.
    assert found.gets == 8 + 2 + 4 + 1 + 2 * 8
    assert found.puts == 12 + 2 + 1 + 2 * (4 + 3)
    share = 512 / 1769
    upload = 0.074 + max(32.0005 / 60, 32.0005e6 * XEON.write / share)
    transfer = 128.002e6 / 75e6
    hashed_meanwhile = 32.0005e6 * min(1, transfer / 2 / upload)
    read = max(transfer, (128.002e6 * XEON.read + hashed_meanwhile * XEON.write) / share)
    busy = read + max(0, upload - read / 2) + upload + 0.574
    assert found.billed_seconds == pytest.approx(busy)
    assert found.seconds == pytest.approx(busy + 14 * 0.074 + 0.003)
    assert found.usd_functions == pytest.approx(busy * 0.5 * 0.0000166667 + 0.0000002)
    assert found.usd_store == pytest.approx(31 * 0.0000004 + 29 * 0.000005)


def test_arm_is_a_fifth_cheaper_at_same_speed():
    x86, arm = estimate(VGG, 256, 4, 16), estimate(VGG, 256, 4, 16, "arm64")
    assert arm.seconds == x86.seconds
    calls = x86.calls * PRICES.invocation
    assert (arm.usd_functions - calls) / (x86.usd_functions - calls) == pytest.approx(0.8, abs=1e-4)


@pytest.mark.parametrize("memory_mib", [128, 512])
def test_more_shards_are_faster_and_never_cheaper(memory_mib):
    rows = [estimate(VGG, memory_mib, shards, 16) for shards in (1, 2, 4, 8, 16)]
    for fewer, more in pairwise(rows):
        assert more.seconds < fewer.seconds
    assert rows[-1].usd > rows[0].usd


def test_fixed_times_limit_the_speedup_of_sixteen_functions():
    def speedup(sources):
        work = dataclasses.replace(VGG, sources=sources, timeout_seconds=900)
        one, many = (estimate(work, 256, shards, 16).seconds for shards in (1, 16))
        return one / many

    assert 4 < speedup(4) < speedup(20) < 16


def test_estimate_scales_with_clients_and_model_size():
    base = estimate(VGG, 256, 8, 16)
    for more in (dataclasses.replace(VGG, sources=40), dataclasses.replace(VGG, size=2 * VGG.size)):
        found = estimate(more, 256, 8, 16)
        assert 1.7 < found.seconds / base.seconds < 2.2
        assert found.usd > base.usd


def test_readers_pay_one_get_per_range():
    none, many = (
        estimate(dataclasses.replace(VGG, readers=count), 256, 4, 4) for count in (0, 1000)
    )
    assert many.usd_store - none.usd_store == pytest.approx(1000 * 22 * 0.0000004)


def test_readers_of_a_split_model_get_every_file_and_the_index():
    none, many = (
        estimate(dataclasses.replace(VGG, readers=count, files=3), 256, 4, 4) for count in (0, 1000)
    )
    assert many.gets - none.gets == (3 * 22 + 1) * 1000


# Measured costs


def attempt(**changes):
    return {
        "revision": 1, "shard": 0, "platform": "lambda", "outcome": "Done", "memory_cap": "Lambda, 512 MB", "billed_ms": 4000,
        "started": 100.0, "finished": 110.0, "bytes_read": 20 << 20, "bytes_written": 5 << 20,
        "gets": 3, "first_part": 1, "last_part": 1,
    } | changes  # fmt: skip


def manifest_of(*attempts):
    return {
        "attempts": list(attempts),
        "method": {"name": "FedMedian"},
        "participants": [{}, {}],
        "output": {"bytes": 5 << 20},
        "plan": {"shards": [[1, 1]]},
    }


def test_cost_uses_billed_durations():
    found = measured_cost(
        manifest_of(attempt(), attempt(billed_ms=2000, first_part=2, last_part=3))
    )
    assert found["gb_seconds"] == 3.0
    assert (found["calls"], found["estimated_calls"]) == (2, 0)
    assert found["gets"] == 8 + 2 + 2 + (3 + 1) + 3
    assert found["puts"] == 12 + 2 + 3 + 2
    store = found["gets"] * 0.0000004 + found["puts"] * 0.000005
    assert found["usd_x86_64"] == pytest.approx(3 * 0.0000166667 + 0.0000004 + store, abs=1e-9)
    assert found["usd_arm64"] == pytest.approx(3 * 0.0000133334 + 0.0000004 + store, abs=1e-9)


def test_cost_counts_index_and_file_downloads():
    def gets(clients, files):
        ran = manifest_of(attempt()) | {"participants": [{}] * clients}
        return measured_cost(ran | {"files": [{"parts": [1, 1]}] * files})["gets"]

    assert gets(3, files=0) - gets(2, files=0) == 1 + 1
    assert gets(3, files=3) - gets(2, files=3) == 1 + 4


def test_cost_counts_the_parts_that_each_site_sent():
    def puts(*counts):
        participants = [{"etag": f"{'0' * 32}-{count}"} for count in counts]
        return measured_cost(manifest_of(attempt()) | {"participants": participants})["puts"]

    assert puts(8, 32) - puts(8) == 32 + 3
    assert puts(8, 8) - puts(8) == 8 + 3


def test_estimate_and_cost_agree_on_large_uploads():
    size, parts = 8_000_000_000, 120
    small = manifest_of(attempt()) | {"participants": [{}] * 20}
    large = small | {"output": {"bytes": size}}
    billed = measured_cost(large)["puts"] - measured_cost(small)["puts"]
    work = Work(size, 0, 20)
    no_clients = dataclasses.replace(work, clients=0)
    planned = estimate(work, 1024, 16, 16).puts - estimate(no_clients, 1024, 16, 16).puts
    assert (planned, billed) == (20 * (parts + 3), 20 * (parts + 2))


def test_calls_without_a_report_are_estimated():
    killed = attempt(outcome="OutOfMemory", memory_cap="", billed_ms=0, gets=0, bytes_written=0)
    recorded = attempt(platform="", memory_cap="", billed_ms=0, finished=102.0)
    found = measured_cost(manifest_of(attempt(), killed, recorded))
    assert found["billed_seconds"] == 4 + 10 + 2
    assert (found["calls"], found["estimated_calls"]) == (3, 2)


def test_superseded_call_is_billed_with_the_requests_of_the_winner():
    loser = attempt(outcome="Superseded", memory_cap="", billed_ms=0, gets=0, bytes_written=0)
    other_shard = attempt(shard=1, first_part=2, last_part=2, gets=50)
    found = measured_cost(manifest_of(loser, attempt(), other_shard))
    twice = measured_cost(manifest_of(attempt(), attempt(), other_shard))
    assert (found["gets"], found["puts"]) == (twice["gets"], twice["puts"])
    assert (found["billed_seconds"], found["estimated_calls"]) == (10 + 4 + 4, 1)


def test_calls_that_never_ran_cost_nothing():
    refused = [
        attempt(outcome=outcome, memory_cap="", billed_ms=0)
        for outcome in ("Throttled", "Unreachable", "RoundFailed")
    ]
    assert measured_cost(manifest_of(attempt(), *refused)) == measured_cost(manifest_of(attempt()))


def test_other_platforms_have_no_cost():
    assert measured_cost(manifest_of(attempt(platform="local", memory_cap="cgroup"))) is None
    assert measured_cost(manifest_of()) is None


class Billed(InlinePlatform):
    """Reports a runtime as the Lambda platform does."""

    async def invoke(self, task, attempt):
        result = await super().invoke(task, attempt)
        return dataclasses.replace(result, runtime=Runtime("lambda", "id", "Lambda, 256 MB", 2000))


def test_manifest_includes_cost():
    def throttle_once(_task, number):
        if number == 1:
            raise Throttled("full", retry_after=0.001)

    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for i in range(2):
            upload(bucket, f"{i}.safetensors", tensors(i))
        platform = Billed(store.origin, throttle_once)
        platform.name = "lambda"
        assert run(make_round(bucket, wait=False, price=cost_of_any), platform).succeeded
        found = document(bucket)
    assert [a["outcome"] for a in found["attempts"]] == ["Throttled", "Done"]
    assert found["cost"] == measured_cost(found | {"shares_view": True})
    assert (found["cost"]["gb_seconds"], found["cost"]["calls"]) == (0.5, 1)


def test_round_with_only_killed_calls_has_cost():
    def killed(_task, _number):
        raise OutOfMemory("killed")

    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for i in range(2):
            upload(bucket, f"{i}.safetensors", tensors(i))
        platform = InlinePlatform(store.origin, killed)
        platform.name = "lambda"
        wanted = spec(function_memoryMiB=256)
        finished = run(make_round(bucket, wait=False, price=cost_of_any, spec=wanted), platform)
    assert not finished.succeeded
    cost = finished.document["cost"]
    assert cost["memory_mb"] == 256
    assert cost["calls"] == cost["estimated_calls"] == len(finished.document["attempts"])


def test_failed_round_cost_excludes_downloads():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for i in range(3):
            values = tensors(i)
            values["layer.weight"][0, 0] = np.nan if i == 1 else 0.0
            upload(bucket, f"{i}.safetensors", values)
        platform = Billed(store.origin)
        platform.name = "lambda"
        strict = spec(aggregation_invalidUpdatePolicy="Fail")
        finished = run(make_round(bucket, wait=False, price=cost_of_any, spec=strict), platform)
    assert finished.reason == "InvalidUpdate"
    found = finished.document
    assert found["cost"] == measured_cost(json.loads(json.dumps(found)))
    assert found["cost"]["calls"] == len(found["attempts"]) > 0
    with_state = measured_cost(found | {"state": [{}, {}]})
    assert with_state["puts"] - found["cost"]["puts"] >= 2 * 6
    done = found | {"output": {"bytes": 12_000}}
    assert measured_cost(done)["gets"] - found["cost"]["gets"] == len(found["participants"])
