"""Int1 rounds across 0.7.0, which has one part buffer, and this release."""

import json
import subprocess
import sys

import pytest
from support.earlier_release import ROOT, export
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.patch_kit import fill, patch_spec
from support.round_kit import make_round, run

from gradsharding.platforms.outdated import ReleaseCheck
from gradsharding_reducer.task import ReduceResult

PRELUDE = """
import sys
sys.path[:0] = [f"{sys.argv[1]}/{name}" for name in ("operator", "reducer_image", "benchmarks")]
import gradsharding_reducer
assert gradsharding_reducer.__file__.startswith(sys.argv[1])
"""

REDUCE = """
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import ContractError, ReduceTask
try:
    task = ReduceTask.from_json(sys.stdin.read())
except ContractError as error:
    print(error)
else:
    print(reduce(task, AllowedOrigins((sys.argv[2],))).to_json().decode())
"""

PLAN = """
import json, re
from analysis.planned_rounds import PlannedRound
from analysis.table_cells import MODELS
from gradsharding.errors import RoundFailed
found = []
for model in ("vgg16", "5gb"):
    for memory_mib in (128, 256, 512, 1769):
        for concurrency in (2, 16, 128):
            planned = PlannedRound(MODELS[model].layout, 20, "int1", memory_mib, concurrency)
            try:
                plan = planned._plan
            except RoundFailed as error:
                found.append({"least_mib": int(re.search(r"set it to (\\d+)", error.message)[1])})
                continue
            if getattr(plan.sizing, "has_parts_in_files", False):
                footprint = plan.tasks.footprint(plan.task_bytes)
                found.append({"least_mib": footprint.least_memory(plan.sizing.part_bytes)})
            else:
                found.append({"digest": plan.digest})
print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    return export(folder, "operator", "reducer_image", "benchmarks", release="14a216d6")


def output_of(root, script, *arguments, stdin=b""):
    command = [sys.executable, "-c", PRELUDE + script, root, *arguments]
    return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, check=True).stdout.decode()


def run_round(release=None):
    """Return the outputs' data, and whether each task asked for a second buffer."""

    def reduce_in_release(task, _number):
        response = output_of(release, REDUCE, store.origin, stdin=task.to_json())
        if response.startswith("task"):
            ReleaseCheck("the function", "Update it.").rejected(task, response)
        return ReduceResult.from_json(response)

    with MemoryStore(min_part=1024) as store:
        bucket = store.bucket("federation")
        fill(bucket, rows=401)
        wanted = patch_spec("FedAdam", "Int1", function_shards=1, function_backoffLimit=1)
        platform = InlinePlatform(store.origin, reduce_in_release if release else None)
        finished = run(make_round(bucket, wait=False, spec=wanted), platform)
        assert finished.succeeded, finished
        manifest = finished.document
        assert [attempt["outcome"] for attempt in manifest["attempts"]] == ["Done"]
        rows = (manifest["output"], manifest["patch"], *manifest["state"])
        bodies = [bucket.get(row["key"]) for row in rows]
    data = [body[8 + int.from_bytes(body[:8], "little") :] for body in bodies]
    return data, [task.tuning.has_second_buffer for task in platform.tasks]


def test_earlier_reducer_runs_the_round_with_one_buffer_and_the_same_bits(release):
    data, asked = run_round()
    earlier_data, earlier_asked = run_round(release)
    assert (asked, earlier_asked) == ([True], [True, False])
    assert data == earlier_data


def test_plans_and_least_memory_are_those_of_the_earlier_release(release):
    """Exactly the rounds that it rejected for their memory now use temporary files."""
    plans = json.loads(output_of(ROOT, PLAN))
    assert {key for plan in plans for key in plan} == {"digest", "least_mib"}
    assert plans == json.loads(output_of(release, PLAN))
