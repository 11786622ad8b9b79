"""The memory model: chosen sizings fit, and errors suggest settings that work."""

import re
from pathlib import Path

import pytest
import yaml
from hypothesis import HealthCheck, assume, example, given, settings
from hypothesis import strategies as st

from gradsharding._coordinator.planning.outputs.parts import cut
from gradsharding._coordinator.planning.sizing import memory, refusal
from gradsharding._coordinator.planning.sizing.cheapest import PUT_IN_GETS
from gradsharding._coordinator.planning.sizing.memory import (
    MIB,
    Footprint,
    Sizing,
    lower,
    memory_for,
    usable,
)
from gradsharding._coordinator.planning.sizing.pace import sure_rate
from gradsharding._coordinator.planning.sizing.request import SizingRequest
from gradsharding._coordinator.planning.sizing.sizes import (
    MAX_BILLED_PART,
    MAX_IDLE_SECONDS,
    MAX_MERGED_PART,
    PREFERRED_PART,
    WHOLE_SHARD,
    choose,
)
from gradsharding._shared.transfer_sizes import PORTABLE_PARTS
from gradsharding.api.platforms import DEFAULT_PLATFORM, LAMBDA
from gradsharding.errors import RoundFailed
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.measurements import MEASUREMENTS
from gradsharding_reducer.methods.work import work_of
from gradsharding_reducer.task import Run

ROUND = {
    "size": 512 * MIB,
    "header_bytes": 20_000,
    "shards": 4,
    "sources": 20,
    "timeout_seconds": 300,
}

ADVICE = re.compile(r"spec\.function\.(\w+)(?: is \d+: set it)? to (\d+) or more")
FIELD_OF = {
    "TimeoutTooShort": "timeoutSeconds",
    "MemoryTooSmall": "memoryMiB",
    "ModelTooLarge": "memoryMiB",
}

rounds = st.fixed_dictionaries(
    {
        "size": st.one_of(st.integers(0, 64 * MIB), st.integers(0, 2 << 40)),
        "header_bytes": st.one_of(st.integers(100, 100_000), st.integers(100, 20 * MIB)),
        "shards": st.integers(1, 1000),
        "sources": st.integers(1, 2000),
        "timeout_seconds": st.integers(1, 900),
        "task_bytes": st.one_of(st.none(), st.integers(1000, 16 * MIB)),
        "platform": st.sampled_from([DEFAULT_PLATFORM, LAMBDA.capabilities]),
    }
)
memories = st.integers(memory.MIN_MEMORY_MIB, 10_240)


def sized(memory_mib, **params):
    return choose(SizingRequest(memory_mib=memory_mib, **params))


def peak_of(sizing, params):
    return Footprint(
        **{name: params[name] for name in ("header_bytes", "sources", "task_bytes")}
    ).predict_peak(sizing)


def sizing_or_error(memory_mib, params):
    """Return the sizing, or the error if none fits."""
    try:
        return sized(memory_mib, **params)
    except RoundFailed as refusal:
        return refusal


def chosen(memory_mib, params):
    result = sizing_or_error(memory_mib, params)
    return result if isinstance(result, Sizing) else None


@given(memories, rounds)
@example(
    101,
    {
        "size": 535386465,
        "header_bytes": 100000,
        "shards": 1,
        "sources": 257,
        "timeout_seconds": 68,
        "task_bytes": None,
        "platform": DEFAULT_PLATFORM,
    },
)
@example(  # a shard that is one byte longer than PREFERRED_PART
    119,
    {
        "size": 5892740,
        "header_bytes": 3020157,
        "shards": 1,
        "sources": 1,
        "timeout_seconds": 10,
        "task_bytes": None,
        "platform": DEFAULT_PLATFORM,
    },
)
def test_chosen_sizing_meets_all_constraints(memory_mib, params):
    sizing = chosen(memory_mib, params)
    assume(sizing)
    assert peak_of(sizing, params) <= usable(memory_mib) < memory_mib * MIB
    assert sizing.part_bytes >= memory.MIN_PART
    assert sizing.part_bytes * memory.MAX_PARTS >= params["size"] + params["header_bytes"]
    platform = params["platform"]
    total = params["size"] + params["header_bytes"]
    share = -(-total // params["shards"])
    longest = MAX_BILLED_PART if platform.requests_cost else PREFERRED_PART
    if sizing.part_bytes == share <= min(WHOLE_SHARD, sizing.range_bytes):
        longest = max(longest, share)  # a short shard stays whole, to be read with one range
    is_merged = memory.MIN_PART < total / PORTABLE_PARTS <= sizing.part_bytes <= MAX_MERGED_PART
    assert is_merged or sizing.part_bytes <= max(longest, -(-total // memory.MAX_PARTS))
    rate = sure_rate(memory_mib, platform)
    seconds = params["sources"] * min(sizing.part_bytes, params["size"]) / rate
    assert seconds < params["timeout_seconds"] / 2
    assert memory.MIN_RANGE <= sizing.range_bytes <= memory.aligned(longest + 4095)
    assert sizing.range_bytes % 4096 == 0
    assert 1 <= sizing.prefetch <= memory.MAX_PREFETCH


@given(memories, rounds)
def test_more_memory_or_time_never_causes_rejection(memory_mib, params):
    assume(chosen(memory_mib, params))
    assert chosen(memory_mib + 1, params)
    assert chosen(memory_mib, {**params, "timeout_seconds": params["timeout_seconds"] + 1})


@given(memories, rounds)
# Few rounds are rejected.
@settings(suppress_health_check=[HealthCheck.filter_too_much, HealthCheck.too_slow])
def test_error_suggests_minimal_working_setting(memory_mib, params):
    error = sizing_or_error(memory_mib, params)
    assume(isinstance(error, RoundFailed))
    if isinstance(error, refusal.NoRemedy):
        assert re.search(r"maximum spec\.function\.\w+ \(\d+\)", error.message)
        assert "or more" not in error.message
        assert (
            chosen(memory.MAX_MEMORY_MIB, {**params, "timeout_seconds": memory.MAX_TIMEOUT_SECONDS})
            is None
        )
        return
    advised = {
        "memoryMiB": memory_mib,
        "timeoutSeconds": params["timeout_seconds"],
        **{field: int(value) for field, value in ADVICE.findall(error.message)},
    }
    assert f"spec.function.{FIELD_OF[error.reason]} is" in error.message

    def result(memory_less=0, seconds_less=0):
        return sizing_or_error(
            advised["memoryMiB"] - memory_less,
            {**params, "timeout_seconds": advised["timeoutSeconds"] - seconds_less},
        )

    assert isinstance(result(), Sizing)
    if advised["memoryMiB"] > max(memory_mib, memory.MIN_MEMORY_MIB):
        assert result(memory_less=1).reason in {"MemoryTooSmall", "ModelTooLarge"}
    if advised["timeoutSeconds"] > params["timeout_seconds"]:
        assert result(seconds_less=1).reason == "TimeoutTooShort"


@given(memories, rounds)
def test_memory_steps_lower_the_peak_and_keep_the_parts(memory_mib, params):
    sizing = chosen(memory_mib, params)
    assume(sizing)
    lowered = lower(sizing)
    while lowered is not None:
        assert lowered.part_bytes == sizing.part_bytes
        assert lowered.range_bytes >= memory.MIN_RANGE
        assert peak_of(lowered, params) < peak_of(sizing, params)
        sizing, lowered = lowered, lower(lowered)
    assert (sizing.range_bytes, sizing.prefetch) == (memory.MIN_RANGE, 1)


def test_prefetch_is_lowered_before_range():
    steps = [lower(Sizing(16 * MIB, 8 * MIB, 4), step) for step in range(9)]
    assert [(s.range_bytes >> 10, s.prefetch) for s in steps[:-1]] == [
        (8192, 4), (8192, 2), (8192, 1), (4096, 1), (2048, 1), (1024, 1), (512, 1), (256, 1),
    ]  # fmt: skip
    assert steps[-1] is None


@given(
    st.builds(
        Sizing, st.integers(5 * MIB, 1 << 30), st.integers(4096, 16 * MIB), st.integers(1, 16)
    ),
    st.integers(0, 20 * MIB),
    st.integers(1, 1000),
    st.integers(0, 16 * MIB),
)
def test_predicted_peak_is_monotonic(sizing, header_bytes, sources, task_bytes):
    def peak(part=0, read=0, prefetch=0, header=0, task=0):
        larger = Sizing(
            sizing.part_bytes + part, sizing.range_bytes + read, sizing.prefetch + prefetch
        )
        return Footprint(
            header_bytes=header_bytes + header, sources=sources, task_bytes=task_bytes + task
        ).predict_peak(larger)

    least = peak()
    assert least <= min(
        peak(part=MIB), peak(read=MIB), peak(prefetch=1), peak(header=MIB), peak(task=MIB)
    )
    common = {"header_bytes": header_bytes, "sources": sources, "task_bytes": task_bytes}
    assert all(
        Footprint(**common).predict_peak(sizing, width=width) <= least for width in (1, 2, 8)
    )


@given(st.integers(1, 20 * MIB), st.integers(5 * MIB, 64 * MIB))
def test_predicted_peak_covers_first_part(header_bytes, part_bytes):
    first, *_ = cut((Run("F32", 0, 400 * MIB),), 400 * MIB, header_bytes, part_bytes)
    body = header_bytes + first.end - first.start
    common = {"sources": 1, "task_bytes": 0}
    without = (
        Footprint(header_bytes=0, **common).predict_peak(Sizing(part_bytes, MIB, 1)) - part_bytes
    )
    predicted = (
        Footprint(header_bytes=header_bytes, **common).predict_peak(Sizing(part_bytes, MIB, 1))
        - without
    )
    assert body - 8 <= predicted <= max(body, 3 * header_bytes)


@pytest.mark.parametrize("memory_mib", [96, 128, 256, 1024])
def test_shards_get_equally_many_parts(memory_mib):
    for size in (24 * MIB, 100 * MIB, 512 * MIB, 5 << 30):
        sizing = sized(memory_mib, **{**ROUND, "size": size})
        parts = -(-(size + ROUND["header_bytes"]) // sizing.part_bytes)
        assert parts % ROUND["shards"] == 0


def test_smallest_functions_get_long_ranges():
    for memory_mib, least_range in ((96, 4 * MIB), (128, 8 * MIB)):
        sizing = sized(memory_mib, **ROUND)
        assert sizing.prefetch >= 4
        assert sizing.range_bytes >= least_range
        assert sizing.part_bytes >= 8 * MIB


def test_prefetch_grows_with_memory_up_to_limit():
    sizings = [sized(memory_mib, **ROUND) for memory_mib in (128, 160, 256, 1024)]
    assert [s.prefetch for s in sizings] == sorted(s.prefetch for s in sizings)
    assert sizings[-1] == sizings[-2]
    assert sizings[-1].prefetch == 16


@pytest.mark.parametrize("memory_mib", [128, 256, 1024])
@pytest.mark.parametrize("size", [24 * MIB, 100 * MIB, 512 * MIB, 5 << 30, 8 << 30])
def test_part_is_a_single_block(memory_mib, size):
    sizing = sized(memory_mib, **{**ROUND, "size": size})
    assert sizing.part_bytes <= sizing.range_bytes


def requests(sizing, params):
    """GETs and PUTs of all parts."""
    parts = -(-(params["size"] + params["header_bytes"]) // sizing.part_bytes)
    ranges = parts * -(-sizing.part_bytes // sizing.range_bytes)
    return params["sources"] * (params["shards"] if sizing.is_streamed else ranges), parts


@pytest.mark.parametrize("memory_mib", [128, 256, 1024])
@pytest.mark.parametrize("sources", [4, 20, 100])
def test_billed_platform_uses_fewer_requests(memory_mib, sources):
    params = {**ROUND, "shards": 16, "sources": sources, "timeout_seconds": 900}
    usual = sized(memory_mib, **params)
    cheap = sized(memory_mib, **params, platform=LAMBDA.capabilities)
    gets, puts = requests(cheap, params)
    usual_gets, usual_puts = requests(usual, params)
    assert puts < usual_puts
    assert gets <= usual_gets
    assert gets + PUT_IN_GETS * puts <= 0.75 * (usual_gets + PUT_IN_GETS * usual_puts)
    assert cheap.prefetch >= 2


@pytest.mark.parametrize(
    ("sources", "memory_mib", "is_streamed"),
    [(2, 128, True), (20, 128, True), (100, 128, True), (250, 128, False)],
)  # fmt: skip
def test_billed_platform_streams_objects(sources, memory_mib, is_streamed):
    """Functions stream unless range requests cost less, and no response stays idle for long."""
    params = {**ROUND, "sources": sources, "timeout_seconds": 900}
    sizing = sized(memory_mib, **params, platform=LAMBDA.capabilities)
    assert sizing.is_streamed == is_streamed
    assert sizing.prefetch <= sources
    rate = sure_rate(memory_mib, LAMBDA.capabilities)
    assert not is_streamed or sources * sizing.range_bytes / rate <= MAX_IDLE_SECONDS
    assert not sized(memory_mib, **params).is_streamed


def test_lowering_disables_streaming():
    """The kernel buffers of open responses count towards the memory cap."""
    streamed = memory.Sizing(32 * MIB, 2 * MIB, 3, is_streamed=True)
    assert memory.lower(streamed) == memory.Sizing(32 * MIB, 2 * MIB, 1)


def test_a_large_part_takes_no_more_than_an_eighth_of_the_timeout():
    params = {**ROUND, "platform": LAMBDA.capabilities}
    for seconds in (60, 120, 300, 900):
        sizing = sized(128, **{**params, "timeout_seconds": seconds})
        taken = params["sources"] * sizing.part_bytes / sure_rate(128, LAMBDA.capabilities)
        assert sizing.part_bytes <= PREFERRED_PART or taken <= seconds / 8


def test_error_suggests_only_timeout_if_sufficient():
    params = {**ROUND, "timeout_seconds": 5, "platform": LAMBDA.capabilities}
    with pytest.raises(RoundFailed) as error:
        sized(128, **params)
    assert ADVICE.findall(error.value.message) == [("timeoutSeconds", "9")]
    assert sized(128, **{**params, "timeout_seconds": 9})


def test_small_cpu_share_shrinks_distance_parts():
    distances = {
        **ROUND, "sources": 100, "method": MEASUREMENTS["Distances"], "bodies": 0.0,
        "platform": LAMBDA.capabilities,
    }  # fmt: skip
    small, large = (sized(memory_mib, **distances).part_bytes for memory_mib in (192, 1769))
    assert small < large / 4


def test_large_parts_take_no_memory_from_short_ranges():
    """A median needs many ranges in flight."""
    median = {**ROUND, "size": 20_000 * MIB, "sources": 100, "method": METHODS["FedMedian"]}
    assert sized(128, **median, platform=LAMBDA.capabilities).prefetch >= 12


def test_expensive_functions_get_smaller_parts():
    params = {**ROUND, "shards": 16, "platform": LAMBDA.capabilities}
    assert sized(10_240, **params).part_bytes < sized(1024, **params).part_bytes / 2


def test_small_cpu_share_suggests_more_memory():
    crowd = {**ROUND, "sources": 3000, "timeout_seconds": 900}
    assert sized(128, **crowd)
    with pytest.raises(RoundFailed, match="CPU") as error:
        sized(128, **crowd, platform=LAMBDA.capabilities)
    assert error.value.reason == "MemoryTooSmall"
    [(field, needed)] = ADVICE.findall(error.value.message)
    assert field == "memoryMiB"
    assert sized(int(needed), **crowd, platform=LAMBDA.capabilities)


@pytest.mark.parametrize(("memory_mib", "seconds", "most"), [(128, 300, 689), (266, 900, 4291)])
def test_documented_lambda_update_limits(memory_mib, seconds, most):
    params = {**ROUND, "timeout_seconds": seconds, "platform": LAMBDA.capabilities}
    assert sized(memory_mib, **{**params, "sources": most})
    with pytest.raises(RoundFailed):
        sized(memory_mib, **{**params, "sources": most + 1})


@pytest.mark.parametrize("platform", [DEFAULT_PLATFORM, LAMBDA.capabilities])
@pytest.mark.parametrize(
    "method", [{}, {"method": MEASUREMENTS["Distances"], "bodies": 0.0}], ids=["mean", "distances"]
)
def test_suggested_update_count_is_maximal(method, platform):
    params = {**ROUND, **method, "timeout_seconds": 900, "platform": platform}
    with pytest.raises(refusal.NoRemedy) as error:
        sized(128, **{**params, "sources": 5000})
    advised = int(re.search(r"at most (\d+) updates", error.value.message)[1])
    assert sized(1769, **{**params, "sources": advised})
    with pytest.raises(refusal.NoRemedy):
        sized(1769, **{**params, "sources": advised + 1})


def test_parts_grow_to_stay_within_part_limit():
    sizing = sized(256, **{**ROUND, "size": 200 << 30})
    assert 20 * MIB < sizing.part_bytes < 21 * MIB


def part_count(memory_mib, **changes):
    params = {**ROUND, **changes}
    return requests(sized(memory_mib, **params), params)[1]


@pytest.mark.parametrize("platform", [DEFAULT_PLATFORM, LAMBDA.capabilities])
@pytest.mark.parametrize("shards", [1, 4, 128, 600, 1000])
@pytest.mark.parametrize(("memory_mib", "gib"), [(256, 9), (256, 28), (1024, 64)])
def test_large_model_stays_within_portable_parts(memory_mib, gib, shards, platform):
    count = part_count(memory_mib, size=gib << 30, shards=shards, platform=platform)
    assert count <= PORTABLE_PARTS
    assert count % shards == 0


@pytest.mark.parametrize(
    ("memory_mib", "changes"), [(96, {}), (1024, {"shards": 1001}), (1024, {"timeout_seconds": 30})]
)
def test_round_that_cannot_merge_parts_is_still_planned(memory_mib, changes):
    assert part_count(memory_mib, size=64 << 30, **changes) > PORTABLE_PARTS


def test_a_small_model_needs_no_more_than_its_share():
    sizing = sized(1024, **{**ROUND, "size": 24 * MIB})
    assert 6 * MIB < sizing.part_bytes < 6.1 * MIB
    assert sizing.part_bytes <= sizing.range_bytes < sizing.part_bytes + 8192


def test_an_empty_model_has_one_part():
    assert sized(96, **{**ROUND, "size": 0}).part_bytes == memory.MIN_PART


def test_short_timeout_shrinks_parts_then_fails():
    crowd = {**ROUND, "sources": 100}
    long, short = (sized(3008, **{**crowd, "timeout_seconds": seconds}) for seconds in (900, 30))
    assert long.part_bytes > short.part_bytes > memory.MIN_PART
    with pytest.raises(
        RoundFailed, match=r"5 MiB .* 1000 updates .* spec.function.timeoutSeconds is 30"
    ) as error:
        sized(3008, **{**ROUND, "timeout_seconds": 30, "sources": 1000})
    assert error.value.reason == "TimeoutTooShort"


def test_timeout_check_uses_size_of_tiny_model():
    tiny = {"size": 40_000, "header_bytes": 2_000, "shards": 4, "sources": 10_000}
    assert sized(256, **tiny, timeout_seconds=17).part_bytes == memory.MIN_PART
    with pytest.raises(
        RoundFailed, match=r"39 KiB .* 10000 updates .*timeoutSeconds is 16\D+17\b"
    ) as error:
        sized(256, **tiny, timeout_seconds=16)
    assert error.value.reason == "TimeoutTooShort"
    assert sized(256, **{**tiny, "size": 0}, timeout_seconds=10)


def test_rejects_model_beyond_part_limit():
    with pytest.raises(RoundFailed, match="10000 parts") as error:
        sized(96, **{**ROUND, "size": 1 << 40, "timeout_seconds": 900})
    assert error.value.reason == "ModelTooLarge"


def test_rejects_header_beyond_memory():
    with pytest.raises(
        RoundFailed, match=r"header.*60\.0 MiB.*spec.function.memoryMiB is 96"
    ) as error:
        sized(96, **{**ROUND, "header_bytes": 60 * MIB})
    assert error.value.reason == "MemoryTooSmall"


def test_fit_lowers_sizing_or_returns_none():
    planned = sized(256, **ROUND)
    common = {"header_bytes": ROUND["header_bytes"], "sources": ROUND["sources"]}
    assert Footprint(**common).fit(planned, 256) == planned
    lowered = Footprint(**common).fit(planned, 128)
    assert lowered.part_bytes == planned.part_bytes
    assert Footprint(**common).predict_peak(lowered) <= usable(128)
    assert Footprint(**common).fit(Sizing(200 * MIB, MIB, 1), 128) is None


def test_suggestions_stay_within_schema_limits():
    with pytest.raises(refusal.NoRemedy, match=r"timeoutSeconds\D+900\D+4291 updates") as error:
        sized(256, **{**ROUND, "sources": 10_000})
    assert error.value.reason == "TimeoutTooShort"
    sized(256, **{**ROUND, "sources": 4291, "timeout_seconds": 900})
    with pytest.raises(refusal.NoRemedy, match=r"memoryMiB\D+10240\b") as error:
        sized(256, **{**ROUND, "size": 100 << 40, "sources": 2})
    assert error.value.reason == "ModelTooLarge"
    assert re.search(r"spec\.function\.memoryMiB\D+256$", refusal.more_memory(128))
    assert re.search(r"increase.* 10240$", refusal.more_memory(9000))
    assert "increase" not in refusal.more_memory(10_240)


def test_limits_match_crd_schema():
    crd = yaml.safe_load(
        (Path(__file__).parents[5] / "crds" / "aggregationrounds.yaml").read_text()
    )
    schema = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"][
        "properties"
    ]["function"]
    fields = schema["properties"]
    assert fields["memoryMiB"]["minimum"] == memory.MIN_MEMORY_MIB
    assert fields["memoryMiB"]["maximum"] == memory.MAX_MEMORY_MIB
    assert fields["timeoutSeconds"]["maximum"] == memory.MAX_TIMEOUT_SECONDS
    assert fields["shards"]["maximum"] == memory.MAX_SHARDS


@given(st.integers(0, 1 << 40))
def test_memory_for_is_the_inverse_of_usable(peak):
    needed = memory_for(peak)
    assert usable(needed) >= peak
    assert needed == memory.MIN_MEMORY_MIB or usable(needed - 1) < peak


MEDIAN = METHODS["FedMedian"]


@given(
    memory_mib=st.integers(96, 10_240),
    size=st.integers(1, 2**36),
    shards=st.integers(1, 100),
    sources=st.integers(1, 2000),
)
def test_median_fits_or_suggests_minimal_memory(memory_mib, size, shards, sources):
    common = {"header_bytes": 1000, "sources": sources, "method": MEDIAN}
    more = {"size": size, "shards": shards, "timeout_seconds": 900, **common}
    failure = None
    try:
        sizing = sized(memory_mib, **more)
    except RoundFailed as error:
        failure = error
    if failure is not None:
        assert failure.reason in (
            "TimeoutTooShort",
            "ModelTooLarge",
            "MemoryTooSmall",
            "MethodNeedsMemory",
        )
        params = re.search(
            r"spec.function.memoryMiB is [0-9]+: set it to ([0-9]+) or more", failure.message
        )
        if failure.reason == "MethodNeedsMemory" and params:
            assert sized(int(params[1]), **more)
            with pytest.raises(RoundFailed):
                sized(int(params[1]) - 1, **more)
        return
    assert (
        memory.MIN_GATHERED_RANGE <= sizing.range_bytes <= 8.5 * MIB
        or sizing.range_bytes >= sizing.part_bytes
    )
    assert Footprint(**common).predict_peak(sizing) <= usable(memory_mib)
    assert Footprint(**common).fit(sizing, memory_mib) == sizing


def test_median_ranges_shrink_with_more_updates():
    common = {
        "size": 512 * MIB,
        "header_bytes": 1000,
        "shards": 4,
        "timeout_seconds": 900,
        "method": MEDIAN,
    }
    lengths = [
        sized(128, sources=sources, **common).range_bytes for sources in (2, 10, 30, 100, 300, 800)
    ]
    assert lengths == sorted(lengths, reverse=True)
    assert lengths[0] > 4 * MIB
    assert lengths[-1] < 128 << 10


def test_memory_steps_of_a_median_go_down_to_64_kib():
    sizing = Sizing(8 * MIB, 256 << 10, 1)
    steps = []
    while (sizing := lower(sizing, method=MEDIAN)) is not None:
        steps.append(sizing.range_bytes >> 10)
    assert steps == [128, 64]


@pytest.mark.parametrize(
    ("work", "words"),
    [
        (MEASUREMENTS["Distances"], "comparing 5 updates.*ranges of 5 updates"),
        (MEASUREMENTS["Norms"], "measuring 5 updates.*intermediate"),
        (MEASUREMENTS["NormsFromBase"], "measuring 5 updates.*update.*base"),
        (work_of(METHODS["FedAvg"], factors=(1.0,) * 5, has_base=True), "FedAvg.*update.*base"),
        (METHODS["FedAdam"], "FedAdam.*3 outputs.*base.*2 state vectors"),
        (MEDIAN, "FedMedian.*ranges of 5 updates"),
    ],
)
def test_method_memory_error_lists_working_set(work, words):
    message = refusal.working_set(Footprint(header_bytes=0, sources=5, method=work))
    assert re.search(words, message)
    assert " 0 " not in message
    assert "Norms" not in message
    assert "Distances" not in message


@pytest.mark.parametrize(("memory_mib", "ranges"), [(1024, 1), (128, 2)])
def test_short_shard_is_one_range_if_it_fits(memory_mib, ranges):
    share = 11 * MIB
    sizing = sized(memory_mib, **{**ROUND, "size": 4 * share - ROUND["header_bytes"]})
    assert -(-share // sizing.range_bytes) == ranges


@pytest.mark.parametrize(
    ("share", "parts"), [(PREFERRED_PART + 1, 1), (WHOLE_SHARD, 1), (WHOLE_SHARD + 1, 2)]
)
def test_only_short_shard_exceeds_preferred_part(share, parts):
    sizing = sized(512, **{**ROUND, "size": 4 * share - ROUND["header_bytes"]})
    assert sizing.part_bytes == -(-share // parts)


@pytest.mark.parametrize("memory_mib", [256, 512])
def test_more_memory_does_not_lengthen_streamed_blocks(memory_mib):
    sizing = sized(
        memory_mib, **{**ROUND, "shards": 6, "timeout_seconds": 900}, platform=LAMBDA.capabilities
    )
    assert sizing.is_streamed
    assert sizing.range_bytes < 9 * MIB
