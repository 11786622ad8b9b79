"""Real local reducers: kernel memory caps, process cleanup and environment isolation."""

import asyncio
import contextlib
import hashlib
import itertools
import os
import re
import signal
import subprocess
import sys
import textwrap
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from support.garbage import collected
from support.memory_store import MemoryStore
from support.reducer.processes import extra_interpreter_bytes
from support.soak_cases import soak_except
from support.sweeps import soak

from gradsharding._coordinator.planning.sizing.memory import MIB, Footprint, Sizing, lower
from gradsharding._coordinator.planning.sizing.request import SizingRequest
from gradsharding._coordinator.planning.sizing.sizes import choose
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    FunctionSpec,
    OutOfMemory,
    TimedOut,
)
from gradsharding._coordinator.platforms.local import cgroups
from gradsharding._coordinator.platforms.local.launcher import PASSED_ON, Launcher
from gradsharding._coordinator.platforms.local.platform import MEASURE, LocalPlatform
from gradsharding._coordinator.platforms.local.pool import REDUCER
from gradsharding.errors import RoundFailed
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.task import (
    Extent,
    Header,
    Method,
    Outcome,
    Part,
    ReduceResult,
    ReduceTask,
    Run,
    Runtime,
    Source,
    SourceObject,
    Tuning,
)

"""These tests start reducers under kernel memory caps."""

LIFETIME = timedelta(hours=1)
HEADER = b"{}".ljust(1024)
FUNCTION = FunctionSpec(
    memory_mib=96, timeout_seconds=50, max_concurrency=2, at_once=2, origins=("http://127.0.0.1:1",)
)
RESULT = ReduceResult("round", 1, 0, "0" * 64, Outcome.DONE)
TASK = ReduceTask(
    round="round",
    revision=1,
    shard=0,
    plan="0" * 64,
    method=Method("FedAvg"),
    sources=(
        Source(
            "update", 1, (SourceObject("http://127.0.0.1:1/u?X-Amz-Signature=secret", "e"),), ()
        ),
    ),
    runs=(),
    parts=(Part(0, 1, 0, 0, "http://127.0.0.1:1/p"),),
    header=Header("http://127.0.0.1:1/h", 0, hashlib.sha256(b"").hexdigest()),
    record_url="http://127.0.0.1:1/r",
    budget_seconds=30.0,
    tuning=Tuning(MIB, 1),
)


def program(source):
    """Return a reducer command that runs this source code."""
    return (sys.executable, "-I", "-S", "-c", textwrap.dedent(source))


@contextlib.asynccontextmanager
async def prepared(command=REDUCER, function=FUNCTION, caps=None, **options):
    platform = LocalPlatform(command, caps, **options)
    try:
        await platform.prepare(function)
        yield platform
    finally:
        await platform.release()


PREPARED = {}


def invoke(command, function=FUNCTION, caps=None, task=TASK):
    """Run one invocation on a platform that all tests share."""
    kinds = tuple(caps or ())

    async def once():
        platform, prepared_for = PREPARED.setdefault(kinds, (LocalPlatform(command, caps), None))
        if prepared_for != function:
            await platform.prepare(function)
            PREPARED[kinds] = platform, function
        platform.command = command
        return await platform.invoke(task, 1)

    return asyncio.run(once())


@pytest.fixture(autouse=True, scope="module")
def released():
    of_other_modules = set(my_folders())
    yield
    for platform, _ in PREPARED.values():
        asyncio.run(platform.release())
    PREPARED.clear()
    assert set(my_folders()) <= of_other_modules


KINDS = ("cgroup-v1", "cgroup-v2", "rlimit-data")


@pytest.fixture(scope="module")
def enforced():
    """The kinds of cap that this machine enforces."""

    async def is_enforced(kind):
        try:
            async with prepared(caps=[kind]):
                return True
        except RoundFailed:
            return False

    return {kind for kind in KINDS if asyncio.run(is_enforced(kind))}


@pytest.fixture(params=KINDS)
def kind(request, enforced):
    """Each kind of cap, skipping those that this machine does not enforce."""
    if request.param not in enforced:
        pytest.skip(f"this machine does not enforce {request.param}")
    return request.param


def my_folders():
    return [
        folder
        for place, _ in places_here()
        for folder in place.glob(f"gradsharding-{os.getpid()}-*")
    ]


def places_here():
    return cgroups.places(
        Path("/proc/self/cgroup").read_text(), Path("/proc/self/mountinfo").read_text()
    )


def children():
    """Return the PIDs of this process's unreaped children."""
    found = set()
    for file in Path("/proc/self/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread has ended
            found |= set(file.read_text().split())
    return found


def exists(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


async def until(condition):
    async with asyncio.timeout(40):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.fixture(autouse=True)
def nothing_left_behind():
    before = children()
    with collected():  # an unclosed transport would warn, which is an error
        yield
    assert children() == before  # neither a process nor a zombie; the tests' own S3 server may run
    assert [cgroup for folder in my_folders() for cgroup in folder.glob("*/")] == []


def test_this_machine_enforces_a_cap(enforced):
    assert "rlimit-data" in enforced


def test_result_reports_platform_and_cap(kind):
    command = program(f"import sys; sys.stdin.read(); print({RESULT.to_json().decode()!r})")
    result = invoke(command, caps=[kind])
    assert result.runtime.request_id.startswith("pid ")
    assert result == replace(RESULT, runtime=Runtime("local", result.runtime.request_id, kind))


def test_the_task_arrives_unchanged():
    digest = hashlib.sha256(TASK.to_json()).hexdigest()
    command = program(
        f"""
        import hashlib, sys
        assert hashlib.sha256(sys.stdin.buffer.read()).hexdigest() == {digest!r}
        print({RESULT.to_json().decode()!r})
        """
    )
    assert invoke(command).outcome is Outcome.DONE


def test_exceeding_cap_is_out_of_memory(kind):
    command = program(f"import sys; sys.stdin.read(); b'x' * {200 * MIB}")
    with pytest.raises(OutOfMemory, match=rf"96 MiB.*{kind}") as error:
        invoke(command, caps=[kind])
    assert error.value.request_id.startswith("pid ")
    assert (error.value.memory_cap, error.value.remedy) == (kind, "")


KILLED = program("import os; os.kill(os.getpid(), 9)")


def test_kill_below_cap_is_not_blamed_on_it(kind):
    with pytest.raises(OutOfMemory, match="below its cap of 96 MiB") as error:
        invoke(KILLED, caps=[kind])
    assert error.value.memory_cap == kind
    assert "maxConcurrency" in error.value.remedy


@pytest.mark.parametrize("dialect", [cgroups.V1, cgroups.V2], ids=lambda dialect: dialect.kind)
@pytest.mark.parametrize(("step", "raised"), [("command", OutOfMemory), ("probe", RoundFailed)])
def test_kill_below_cap_names_lowest_outer_limit(tmp_path, dialect, step, raised):
    own = tmp_path / "pod" / "container"
    own.mkdir(parents=True)
    for folder, mib in ((tmp_path, 512), (own.parent, 80), (own, 256)):
        (folder / dialect.limit).write_text(f"{mib * MIB}\n")
    owners = [cgroups.CgroupOwner(own, dialect)]

    async def once():
        options = {"caps": ["rlimit-data"], "cgroup_owners": lambda: owners, step: KILLED}
        async with prepared(**options) as platform:
            await platform.invoke(TASK, 1)

    with pytest.raises(raised, match=re.escape(f"80 MiB ({own.parent / dialect.limit})")):
        asyncio.run(once())


def test_choosing_a_cap_causes_no_oom_kill(kind):
    kills = []

    class Counting(cgroups.CgroupOwner):
        def oom_kills(self, cgroup):
            kills.append(super().oom_kills(cgroup))
            return kills[-1]

    launcher = Launcher([kind], lambda: [Counting(*place) for place in places_here()])
    asyncio.run(launcher.choose_cap())
    launcher.close()
    assert launcher.kind == kind
    assert set(kills) == (set() if kind == "rlimit-data" else {0})


def test_staying_within_cap_succeeds(kind):
    command = program(
        f"import sys; sys.stdin.read(); b'x' * {60 * MIB}; print({RESULT.to_json().decode()!r})"
    )
    assert invoke(command, caps=[kind]).outcome is Outcome.DONE


@pytest.mark.parametrize("kind", soak_except(KINDS, "rlimit-data"), indirect=True)
def test_out_of_memory_reducer_succeeds_with_lower_sizing(kind):
    """The parts must have the same ETags as with plenty of memory."""
    sizing = Sizing(8 * MIB, 8 * MIB, 16)
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        function = replace(FUNCTION, origins=(bucket.origin,))

        async def with_steps():
            async with prepared(function=replace(function, memory_mib=1024)) as roomy:
                free = await roomy.invoke(real_task(bucket, sizing), 1)
            assert free.peak_rss_bytes > 150 * 10**6
            async with prepared(function=function, caps=[kind]) as platform:
                steps = 0
                while True:
                    lowered = lower(sizing, steps)
                    try:
                        return (
                            free,
                            await platform.invoke(real_task(bucket, lowered), steps + 1),
                            steps,
                        )
                    except OutOfMemory:
                        steps += 1

        free, capped, steps = asyncio.run(with_steps())
    assert 1 <= steps <= 5
    assert capped.outcome is free.outcome is Outcome.DONE
    # Library pages count toward RSS, but are charged to the cgroup that touched them first.
    shared = 20 * MIB
    assert capped.peak_rss_bytes <= 96 * MIB + shared
    assert [part.etag for part in capped.parts] == [part.etag for part in free.parts]


def test_part_larger_than_cap_is_out_of_memory(kind):
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        function = replace(FUNCTION, origins=(bucket.origin,))
        task = real_task(bucket, Sizing(100 * MIB, MIB, 1), size=100 * MIB, sources=1)
        with pytest.raises(OutOfMemory):
            invoke(REDUCER, function, [kind], task)


@pytest.mark.parametrize(
    ("name", "memory_mib", "sources"),
    [
        ("FedMedian", 96, 20),
        soak("FedTrimmedAvg", 96, 60),
        soak("FedMedian", 128, 100),
        soak("FedMedian", 96, 300),
        soak("FedTrimmedAvg", 96, 20),
        soak("FedTrimmedAvg", 96, 300),
    ],
)
def test_gathering_method_matches_predicted_memory(kind, name, memory_mib, sources):
    """These methods hold a range of every update: long ones for few updates, short for many."""
    size, method = 16 * MIB, METHODS[name]
    common = {"header_bytes": len(HEADER), "sources": sources, "method": method}
    sizing = choose(
        SizingRequest(memory_mib=memory_mib, size=size, shards=3, timeout_seconds=900, **common)
    )
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        # With many updates, ranges are so short that a whole part would take a minute.
        part_bytes = min(sizing.part_bytes, 16 * sizing.range_bytes) // 4 * 4
        sizing = replace(sizing, part_bytes=part_bytes)
        task = real_task(bucket, sizing, size, sources, method.name)
        # One part has the same peak memory as all of them.
        task = replace(task, parts=task.parts[:1], budget_seconds=300.0)
        function = replace(
            FUNCTION, memory_mib=memory_mib, timeout_seconds=300, origins=(bucket.origin,)
        )
        result = invoke(REDUCER, function, [kind], task)
    assert result.outcome is Outcome.DONE
    predicted = Footprint(task_bytes=len(task.to_json()), **common).predict_peak(sizing)
    assert predicted * 0.9 <= result.peak_rss_bytes <= predicted * 1.1 + extra_interpreter_bytes()


def test_shared_pages_do_not_lower_the_data_limit(tmp_path):
    library = tmp_path / "library"
    library.write_bytes(bytes(40 * MIB))
    mapping = f"""
import mmap
with open({str(library)!r}) as file:
    pages = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
pages.find(b"every page is read")
"""
    plain = int(subprocess.check_output([sys.executable, "-c", MEASURE]))
    mapped = int(subprocess.check_output([sys.executable, "-c", mapping + MEASURE]))
    assert mapped == pytest.approx(plain, abs=10 * MIB)


def test_private_memory_at_the_start_counts_toward_the_data_limit():
    plain = int(subprocess.check_output([sys.executable, "-c", MEASURE]))
    holding = int(
        subprocess.check_output([sys.executable, "-c", f"held = b'x' * {100 * MIB}{MEASURE}"])
    )
    assert holding < plain + 25 * MIB


def real_task(bucket, sizing, size=64 * MIB, sources=4, method="FedAvg"):
    """Return a task for the real reducer that reads float32 zeros from ``bucket``."""
    if bucket.stat("update") is None:
        bucket.put("update", bytes(size))
        bucket.put("header", HEADER)
    etag = bucket.stat("update").etag
    upload = bucket.create_upload("output")
    borders = [*range(0, size, sizing.part_bytes), size]
    return replace(
        TASK,
        method=Method(method, METHODS[method].completed({})),
        sources=tuple(
            Source(
                "update",
                1 + i if METHODS[method].takes_weights else 1,
                (SourceObject(bucket.presign_get("update", None, LIFETIME), etag),),
                (Extent(0, size, 0, 0),),
            )
            for i in range(sources)
        ),
        runs=(Run("F32", 0, size),),
        parts=tuple(
            Part(0, number, start, end, bucket.presign_part("output", upload, number, LIFETIME))
            for number, (start, end) in enumerate(itertools.pairwise(borders), start=1)
        ),
        header=Header(
            bucket.presign_get("header", None, LIFETIME),
            len(HEADER),
            hashlib.sha256(HEADER).hexdigest(),
        ),
        record_url=bucket.presign_put("record", LIFETIME),
        tuning=Tuning(sizing.range_bytes, sizing.prefetch),
    )


@pytest.mark.parametrize(
    "source",
    [
        "import os, signal; os.kill(os.getpid(), signal.SIGKILL)",
        "raise SystemExit(12)",
        "raise MemoryError",
        'raise RuntimeError("can\'t start new thread")',
        "raise ImportError('libblas.so: failed to map segment from shared object')",
    ],
)
def test_out_of_memory_signals_are_recognized(source):
    with pytest.raises(OutOfMemory):
        invoke(program(source))


@pytest.mark.parametrize(
    ("source", "pattern"),
    [
        (
            """import sys; sys.exit('{"error": "the store is not S3"}')""",
            r"the store is not S3 \(exit status 1\)",
        ),
        (
            "raise ValueError('http://s/k?X-Amz-Signature=abc broke')",
            r"ValueError: http://s/k\?\.\.\. broke \(exit status 1\)",
        ),
        (
            "import os, signal; os.kill(os.getpid(), signal.SIGSEGV)",
            r".+ \(signal 11\)",
        ),
        ("print('nonsense')", "invalid response.*not valid JSON.*"),
        ("print('[]')", "invalid response.*JSON object.*"),
    ],
)
def test_failure_detail_comes_from_reducer_output(source, pattern):
    with pytest.raises(FunctionFailed) as error:
        invoke(program(source))
    assert re.fullmatch(pattern, error.value.detail)
    assert error.value.memory_cap in KINDS


def test_missing_executable_is_function_failed():
    with pytest.raises(FunctionFailed, match="No such file"):
        invoke(("/nonexistent/reducer",))


def test_prepare_rejects_python_without_reducer():
    async def prepare():
        async with prepared(probe=program("import gradsharding_reducer")):
            pass

    with pytest.raises(RoundFailed, match=r"96 MiB.*No module named") as error:
        asyncio.run(prepare())
    assert error.value.reason == "ReducerUnusable"


def test_the_timeout_ends_the_process(tmp_path):
    pid = tmp_path / "pid"
    command = program(
        f"import os, time; open({str(pid)!r}, 'w').write(str(os.getpid())); time.sleep(600)"
    )
    with pytest.raises(TimedOut, match=r"\b1 second") as error:
        invoke(command, replace(FUNCTION, timeout_seconds=1))
    assert not pid.exists() or error.value.request_id == f"pid {pid.read_text()}"


@pytest.mark.parametrize("obeys", [True, False])
def test_cancelling_ends_the_process(tmp_path, obeys):
    ready, stopped = tmp_path / "ready", tmp_path / "stopped"
    act = f"(open({str(stopped)!r}, 'w'), sys.exit())" if obeys else "print('x' * 10**6)"
    command = program(
        f"""
        import os, signal, sys, time
        signal.signal(signal.SIGTERM, lambda *_: {act})
        open({str(ready)!r}, "w").close()
        while True:
            time.sleep(600)
        """
    )

    async def cancel():
        async with prepared(command, stop_seconds=40.0 if obeys else 0.05) as platform:
            call = asyncio.ensure_future(platform.invoke(TASK, 1))
            await until(ready.exists)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call

    asyncio.run(cancel())
    assert stopped.exists() == obeys


def test_second_cancellation_kills_without_grace_period(tmp_path):
    ready = tmp_path / "ready"
    command = program(
        f"""
        import signal, time
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        open({str(ready)!r}, "w").close()
        time.sleep(600)
        """
    )

    async def cancel():
        async with prepared(command, stop_seconds=600.0) as platform:
            call = asyncio.ensure_future(platform.invoke(TASK, 1))
            await until(ready.exists)
            call.cancel()
            await asyncio.sleep(0)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call

    asyncio.run(cancel())


def test_cancelling_at_any_point_leaks_nothing():
    """The ``nothing_left_behind`` fixture checks for leaked processes and cgroups."""
    command = program("import time; time.sleep(600)")

    async def cancel():
        async with prepared(command) as platform:
            for turns in range(12):
                call = asyncio.ensure_future(platform.invoke(TASK, 1))
                for _ in range(turns):
                    await asyncio.sleep(0)
                call.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await call

    asyncio.run(cancel())


OWNER = """
import asyncio, sys
sys.path[:0] = {path!r}
import test_platform as t

async def main():
    async with t.prepared(t.program({source!r})) as platform:
        await platform.invoke(t.TASK, 1)

asyncio.run(main())
"""


def test_kernel_kills_reducer_when_owner_dies(tmp_path):
    ready = tmp_path / "ready"
    source = f"""
        import os, signal, time
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        with open({str(ready) + ".new"!r}, "w") as file:
            file.write(str(os.getpid()))
        os.rename({str(ready) + ".new"!r}, {str(ready)!r})
        time.sleep(600)
    """
    path = [str(Path(__file__).parent), str(Path(__file__).parents[4])]
    with subprocess.Popen([sys.executable, "-c", OWNER.format(path=path, source=source)]) as owner:
        asyncio.run(until(ready.exists))
        reducer = int(ready.read_text())
        assert exists(reducer)
        owner.send_signal(signal.SIGKILL)
    asyncio.run(until(lambda: not runs(reducer)))
    # Only empty cgroups remain, which the next platform sweeps.
    asyncio.run(sweep_until_gone(owner.pid))


def runs(pid):
    """Check whether a process is alive. A zombie counts as dead, since we cannot reap it."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


async def sweep_until_gone(pid):
    def left():
        return [
            folder for place, _ in places_here() for folder in place.glob(f"gradsharding-{pid}-*")
        ]

    async with asyncio.timeout(40):
        while True:
            async with prepared():
                pass
            if not left():
                return


@pytest.mark.parametrize("has_memfd", [True, False])
def test_the_environment_holds_no_secrets(tmp_path, monkeypatch, has_memfd):
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    for name in (
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "MINIO_ROOT_PASSWORD",
        "PYTHONPATH",
        "HOME",
    ):
        monkeypatch.setenv(name, "secret")
    seen = tmp_path / "seen"
    command = program(
        f"""
        import os, sys
        sys.stdin.read()
        files = sorted(set(os.listdir("/proc/self/fd")))
        ca = open(os.environ["GRADSHARDING_CA_FILE"]).read()
        open({str(seen)!r}, "w").write(repr((dict(os.environ), files, ca)))
        print({RESULT.to_json().decode()!r})
        """
    )
    function = replace(
        FUNCTION, origins=("http://a:1", "https://b"), ca_pem="-----BEGIN CERTIFICATE-----\n"
    )

    async def once():
        async with prepared(command, function) as platform:
            await platform.invoke(TASK, 1)

    asyncio.run(once())
    environment, files, ca = eval(seen.read_text())
    assert ca == function.ca_pem
    assert environment["GRADSHARDING_ALLOWED_ORIGINS"] == "http://a:1 https://b"
    assert environment["OPENBLAS_NUM_THREADS"] == "1"
    own = {
        "GRADSHARDING_ALLOWED_ORIGINS",
        "GRADSHARDING_CA_FILE",
        "OPENBLAS_NUM_THREADS",
        "LANG",
        "LC_CTYPE",
        "TMPDIR",
    }
    assert set(environment) <= own | set(PASSED_ON)
    assert "secret" not in environment.values()
    assert len(files) <= 5  # the three streams, the certificates, and the listing itself


def test_progress_is_reported_and_omitted_from_errors():
    """Progress lines may be interleaved with other output."""
    source = """
        import sys
        assert sys.argv[1:] == ["--progress"]
        sys.stderr.write("a warning\\nprogress 12\\nprogress 345\\nprogress x\\nlast words")
        sys.exit(3)
    """
    reports = []

    async def once():
        platform = LocalPlatform(on_progress=lambda shard, count: reports.append((shard, count)))
        try:
            await platform.prepare(FUNCTION)
            platform.command = program(source)
            await platform.invoke(replace(TASK, shard=5), 1)
        finally:
            await platform.release()

    with pytest.raises(FunctionFailed) as failed:
        asyncio.run(once())
    assert reports == [(5, 12), (5, 345)]
    assert failed.value.detail == "last words (exit status 3)"


@pytest.mark.parametrize(
    ("origins", "waiting"),
    [
        (("http://127.0.0.1:1", "http://localhost:2"), 4),
        (("http://127.0.0.1:1", "https://store.example:443"), 0),
    ],
)
def test_cores_limit_the_reducers_only_of_a_store_on_this_machine(origins, waiting):
    shards = len(os.sched_getaffinity(0)) + 5
    platform, inside, peaks = LocalPlatform(), set(), []

    async def take_turn(shard):
        async with platform.turn("round"):
            inside.add(shard)
            await asyncio.sleep(0)
            peaks.append(len(inside))
            inside.remove(shard)

    async def run():
        try:
            await platform.prepare(replace(FUNCTION, origins=origins))
            await asyncio.gather(*map(take_turn, range(shards)))
        finally:
            await platform.release()

    asyncio.run(run())
    assert (max(peaks), len(peaks)) == (shards - waiting, shards)


def test_concurrent_invocations_have_separate_caps():
    command = program(
        f"import sys; sys.stdin.read(); b'x' * {60 * MIB}; print({RESULT.to_json().decode()!r})"
    )

    async def both():
        async with prepared(command) as platform:
            return await asyncio.gather(*(platform.invoke(TASK, 1) for _ in range(4)))

    assert len({result.runtime.request_id for result in asyncio.run(both())}) == 4


def test_unenforced_cap_is_not_used(tmp_path):
    """A plain directory accepts all cgroup files but enforces nothing."""

    class Fake(cgroups.CgroupOwner):
        def oom_kills(self, cgroup):
            return 0

    fake = Fake(tmp_path, cgroups.V2)
    command = program(f"import sys; sys.stdin.read(); print({RESULT.to_json().decode()!r})")

    async def cap(kinds=None):
        async with prepared(command, caps=kinds, cgroup_owners=lambda: [fake]) as platform:
            return (await platform.invoke(TASK, 1)).runtime.memory_cap

    assert asyncio.run(cap()) == "rlimit-data"
    assert list(tmp_path.glob("gradsharding-*/0/cgroup.procs"))  # it was tried
    with pytest.raises(RoundFailed) as error:
        asyncio.run(cap(["cgroup-v2"]))
    assert error.value.reason == "NoMemoryCap"


def test_cgroup_locations_are_own_cgroup_or_parent():
    v1 = "35 31 0:32 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n"
    v2 = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n"
    assert cgroups.places("8:pids:/\n4:memory:/a/b\n", v1) == [
        (Path("/sys/fs/cgroup/memory/a/b"), cgroups.V1)
    ]
    assert cgroups.places("0::/user.slice/app.scope\n", v2) == [
        (Path("/sys/fs/cgroup/user.slice/app.scope"), cgroups.V2),
        (Path("/sys/fs/cgroup/user.slice"), cgroups.V2),
    ]
    assert cgroups.places("0::/\n", v2) == [(Path("/sys/fs/cgroup"), cgroups.V2)]
    container = v1.replace("0:32 /", "0:32 /docker/f00")
    assert cgroups.places("4:memory:/docker/f00/x\n", container) == [
        (Path("/sys/fs/cgroup/memory/x"), cgroups.V1)
    ]
    assert cgroups.places("4:memory:/elsewhere\n", container) == []
    assert cgroups.places("4:memory:/docker/f00d\n", container) == []
    assert cgroups.places("4:cpu,cpuacct:/\n", v1) == []


@pytest.mark.parametrize(
    ("name", "value", "allows_sibling"),
    [
        ("memory.max", "max", True),
        ("memory.max", "67108864", False),
        ("memory.high", "67108864", False),
        ("cpu.max", "max 100000", True),
        ("cpu.max", "50000 100000", False),
        ("cpuset.cpus", "", True),
        ("cpuset.cpus", "0-1", False),
    ],
)
def test_reducers_stay_in_a_cgroup_that_has_a_limit(tmp_path, name, value, allows_sibling):
    scope = tmp_path / "app.scope"
    scope.mkdir()
    (scope / name).write_text(f"{value}\n")
    found = cgroups.places("0::/app.scope\n", f"30 23 0:26 / {tmp_path} rw - cgroup2 cgroup2 rw\n")
    assert [place for place, _ in found] == [scope] + [tmp_path] * allows_sibling


@pytest.mark.parametrize(
    ("dialect", "value"), [(cgroups.V1, "9223372036854771712"), (cgroups.V2, "max")]
)
def test_unlimited_cgroup_is_no_outer_limit(tmp_path, dialect, value):
    (tmp_path / dialect.limit).write_text(f"{value}\n")
    assert cgroups.CgroupOwner(tmp_path, dialect).outer_limits() == []


@pytest.mark.parametrize(
    ("used", "disabled", "is_enforcing"), [(MIB, 0, True), (0, 0, False), (MIB, 1, False)]
)
def test_enforcement_needs_accounting_and_oom_killer(tmp_path, used, disabled, is_enforcing):
    owner = cgroups.CgroupOwner(tmp_path, cgroups.V1)
    cgroup = owner.create(32 * MIB)
    (cgroup / "memory.usage_in_bytes").write_text(f"{used}\n")
    (cgroup / "memory.oom_control").write_text(f"oom_kill_disable {disabled}\noom_kill 0\n")
    assert owner.is_enforcing(MIB) is is_enforcing


def test_cgroup_v2_uses_documented_files(tmp_path):
    owner = cgroups.CgroupOwner(tmp_path, cgroups.V2)
    cgroup = owner.create(96 * MIB)
    assert (cgroup.parent / "cgroup.subtree_control").read_text() == "+memory"
    assert (cgroup / "memory.max").read_text() == str(96 * MIB)
    (cgroup / "memory.events").write_text(
        "low 0\nhigh 0\nmax 12\noom 3\noom_kill 2\noom_group_kill 0\n"
    )
    assert owner.oom_kills(cgroup) == 2
    assert owner.reached_limit(cgroup)
    (cgroup / "memory.events").write_text("low 0\nhigh 0\nmax 0\noom 0\noom_kill 1\n")
    assert not owner.reached_limit(cgroup)  # an outer limit killed it


def test_sweep_removes_only_dead_owners(tmp_path):
    dead = subprocess.Popen([sys.executable, "-S", "-c", ""])
    dead.wait()
    gone = tmp_path / f"gradsharding-{dead.pid}-0a" / "0"
    stays = [
        tmp_path / f"gradsharding-{os.getpid()}-0a",
        tmp_path / "gradsharding-x",
        tmp_path / f"a-{dead.pid}-0a",
    ]
    for folder in (gone, *stays):
        folder.mkdir(parents=True)
    cgroups.CgroupOwner(tmp_path, cgroups.V1).sweep()
    assert sorted(tmp_path.iterdir()) == sorted(stays)
