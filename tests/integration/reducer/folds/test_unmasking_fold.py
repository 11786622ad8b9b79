"""Masked updates give the mean of the plain ones, within the error of fixed point."""

import gc
import json
import sys
from dataclasses import replace

import numpy as np
import pytest
from support.reducer.masked import STATISTIC, MaskedCase, stream
from support.reducer.object_server import ObjectServer
from support.reducer.processes import environment, extra_interpreter_bytes, run_main
from support.reducer.stepped import COPIED, Case, Tensor, decoded, encoded, invoke, outputs

from gradsharding._coordinator.planning.sizing.memory import Footprint, Sizing
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.work import work_of
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reading.unmasking import UnmaskingFold
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import (
    DTYPES,
    FLOATS,
    Fault,
    FaultKind,
    Outcome,
    ReduceTask,
    TaskOutput,
    Tuning,
)

INTEGERS = [dtype for dtype in DTYPES if dtype[0] in "IU"]
MODEL = [
    Tensor("BOOL", 3, treatment=COPIED),
    Tensor("F32", 3001),
    Tensor("F32", 0),
    Tensor("F32", 7),
    Tensor("F32", 33, treatment=STATISTIC),
    Tensor("I64", 1),
    Tensor("F32", 501, treatment=COPIED),
    *(Tensor(dtype, 1501, treatment=kind) for dtype in FLOATS for kind in ("c", STATISTIC)),
    *(Tensor(dtype, 701) for dtype in INTEGERS),
    Tensor("F32", 11),
    Tensor("F16", 9, treatment=COPIED),
]


@pytest.fixture
def server():
    with ObjectServer() as running:
        yield running


@pytest.mark.usefixtures("either_kernels")
class TestWithAndWithoutKernels:
    @pytest.mark.parametrize("method", ["FedAvg", "FedAvgM", "FedAdagrad", "FedAdam", "FedYogi"])
    def test_two_rounds_have_the_defined_bits(self, server, method):
        case = MaskedCase.random(MODEL, method=method)
        for _ in range(2):
            result, found = case.run(server, part_bytes=40_000)
            assert result.outcome is Outcome.DONE
            assert found == case.expected()
            case.state = found[1:]

    @pytest.mark.parametrize("is_streamed", [False, True])
    @pytest.mark.parametrize(("part_bytes", "range_bytes"), [(1 << 30, 4096), (9000, 5003)])
    def test_bits_do_not_depend_on_parts_or_reads(
        self, server, part_bytes, range_bytes, is_streamed
    ):
        case = MaskedCase.random(MODEL, sources=4, method="FedAdam")
        task = replace(case.task(server, part_bytes), tuning=Tuning(range_bytes, 2, is_streamed))
        assert outputs(server, invoke(server, task).parts) == case.expected()

    def test_tensors_longer_than_a_tile(self, server):
        case = MaskedCase.random([Tensor("BF16", 150_001), Tensor("F32", 70_001, None, STATISTIC)])
        assert case.run(server, range_bytes=4 << 20)[1] == case.expected()


@pytest.mark.parametrize("treatment", ["c", STATISTIC])
def test_result_is_within_the_stated_error_of_the_float64_mean(server, treatment):
    case = MaskedCase.random([Tensor("F64", 5000, None, treatment)], sources=10, scale=0.1)
    case.range = 3.0
    for source in range(10):
        case.put(source, 0, 0, case.range)
        case.put(source, 0, 1, -case.range)
    mean = np.average([np.frombuffer(own[0][1]) for own in case.updates], 0, case.weights)
    is_delta = treatment == "c"
    error = np.frombuffer(case.run(server)[1][0]) - (mean + is_delta * np.frombuffer(case.base[0]))
    bound = 10 * (case.range if is_delta else 1) / 2**31 * case.total_weight / sum(case.weights)
    assert bound / 10 < np.abs(error).max() <= bound


@pytest.mark.parametrize("dtype", INTEGERS)
def test_integers_round_as_the_plain_mean_does(server, dtype):
    case = MaskedCase.random([Tensor("F32", 1), Tensor(dtype, 200)])
    limits = np.iinfo(f"{dtype[0].lower()}{DTYPES[dtype]}")
    for update in case.updates:
        values = decoded(*update[1], 200) - 50 * (limits.min < 0)
        values[:2] = max(limits.min, -(2**50)), min(limits.max, 2**50)
        update[1] = dtype, encoded(dtype, values)
    masked = case.run(server)[1][0]
    plain = Case(case.tensors, case.base, case.updates, patches=False).run(server)[1][0]
    assert masked[4:] == plain[4:]


def test_infinity_in_the_base_stays(server):
    case = MaskedCase.random([Tensor("F32", 10)])
    case.put(None, 0, 4, -np.inf)
    assert np.frombuffer(case.run(server)[1][0], "<f4")[4] == -np.inf


def test_invocations_continue_after_their_time_budget(server):
    case = MaskedCase.random(MODEL, method="FedAvgM")
    task, parts = replace(case.task(server, 25_000), budget_seconds=0.0), []
    count = len(task.parts)
    while (result := invoke(server, task)).outcome is Outcome.PARTIAL:
        parts += result.parts
        later = tuple(TaskOutput(None, output.parts[1:]) for output in task.server.outputs)
        step, start = replace(task.server, outputs=later), task.parts[1].start
        tensors = tuple(tensor for tensor in task.unmasking.tensors if tensor.end > start)
        unmasking = replace(task.unmasking, tensors=tensors)
        task = replace(task, parts=task.parts[1:], header=None, server=step, unmasking=unmasking)
        task = ReduceTask.from_json(task.to_json())
    assert len(parts) == 2 * (count - 1) > 0
    assert outputs(server, [*parts, *result.parts]) == case.expected()


@pytest.mark.parametrize(
    "tensor", [Tensor("F32", 99), Tensor("F16", 99, None, STATISTIC), Tensor("U8", 99)]
)
def test_mask_that_remains_is_a_fault_and_nothing_is_written(server, tensor):
    task = MaskedCase.random([tensor]).task(server)
    unmasking = replace(task.unmasking, streams=task.unmasking.streams[1:])
    result = invoke(server, replace(task, unmasking=unmasking))
    assert result.outcome is Outcome.BAD_VALUES
    assert [fault.kind for fault in result.faults] == [FaultKind.MASKED_SUM_INVALID]
    assert "part-0-1" not in server.objects


def test_fault_names_the_first_sum_beyond_the_range(server):
    case = MaskedCase.random([Tensor("I64", 2), Tensor("F32", 70_000)])
    for source in range(3):
        case.put(source, 1, 69_000, case.range * 1.001)
    assert case.run(server)[0].faults == (Fault(FaultKind.MASKED_SUM_INVALID, 16 + 4 * 69_000),)


def test_cancelling_interrupts_the_removal_of_streams(server):
    """Nothing is read or written after the last range arrives, so only the fold can notice."""
    cancellation, task = Cancellation(), MaskedCase.random([Tensor("F32", 1000)]).task(server)
    task = replace(task, unmasking=replace(task.unmasking, streams=tuple(map(stream, range(1000)))))

    def cancel_after_reading(total):
        if total == 4 * 4000:
            cancellation.cancel()

    allowed = AllowedOrigins((server.origin,))
    result = reduce(task, allowed, cancellation, progress=cancel_after_reading)
    # These streams are not the updates', so a fold that finished would have found a fault.
    assert (result.outcome, result.faults) == (Outcome.CANCELLED, ())
    assert "record" not in server.objects


def test_buffers_are_released_without_the_cycle_collector(server):
    gc.collect()
    gc.disable()
    try:
        MaskedCase.random([Tensor("F32", 10)]).run(server)
        assert UnmaskingFold not in map(type, gc.get_objects())
    finally:
        gc.enable()


def test_work_counts_every_stream():
    none, some, many = (
        work_of(METHODS["FedAvg"], has_base=True, deltas=True, streams=streams).calculation(10)
        for streams in (None, 10, 990)
    )
    assert none == 0 < some == pytest.approx(many / 99)


@pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's peak memory")
@pytest.mark.parametrize(("dtype", "method"), [("F32", "FedAvg"), ("F16", "FedAdam")])
def test_process_stays_within_its_declared_memory_and_shows_no_key(server, dtype, method):
    size = 5 << 20
    task = MaskedCase.random([Tensor(dtype, size // DTYPES[dtype])], method=method).task(server)
    process = run_main(task.to_json(), environment(server), ["--progress"])
    result = json.loads(process.stdout)
    bodies = 1 + len(task.work.vectors) * 4 / DTYPES[dtype]
    footprint = Footprint(
        header_bytes=8, sources=3, task_bytes=len(task.to_json()), method=task.work, bodies=bodies
    )
    assert result["outcome"] == "Done"
    predicted = footprint.predict_peak(Sizing(part_bytes=size, range_bytes=1 << 20, prefetch=3))
    assert result["peak_rss_bytes"] <= predicted + extra_interpreter_bytes()
    shown = process.stdout + process.stderr + server.objects["record"] + repr(task).encode()
    assert not any(one.key.encode() in shown for one in task.unmasking.streams)
