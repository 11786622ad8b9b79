"""Each system on a small model: the right mean, the right number of requests, and death at its cap."""

import sys

import pytest

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(sys.platform != "linux", reason="memory cgroups are Linux's"),
    pytest.mark.timeout(180),
]


def test_systems(scene):
    from systems import Paper, Server, SharedLifl, Tree
    from updates import download

    scene, work = scene
    work.upload_shards(scene.bucket(), 4)

    def run(system, memory_mib=512):
        before = scene.store.traffic("bench")
        ran = system.run(scene, work, memory_mib)
        traffic = scene.store.traffic("bench").since(before)
        assert not ran.oom
        assert work.error(download(scene.bucket(), ran.outputs)) < 1e-6
        assert all(call.peak_bytes > 10_000_000 for call in ran.calls)
        return len(ran.calls), traffic.gets, traffic.puts

    # The paper's counts at 20 clients.
    assert run(Tree("tree", "published")) == (5, 24, 5)
    assert run(Tree("lifl", "published")) == (11, 30, 11)
    assert run(Paper(4)) == (4, 80, 4)
    assert run(SharedLifl()) == (11, 20, 1)
    assert run(Server("server")) == (1, 20, 1)
    assert Server("server").run(scene, work, 512).uncounted_seconds > 0
    assert run(Tree("tree", "full"))[0] == 5
    assert run(Tree("lifl", "streamed"), 128)[0] == 11


def test_of_calls_that_take_turns_only_the_longest_counts(scene):
    from dataclasses import replace

    from ours import Ours
    from updates import download

    scene, work = scene
    work = replace(work, clients=2)
    work.upload_updates(scene.bucket())
    store_before = scene.store.cpu_seconds()
    ran = Ours(2, waves=2).run(scene, work, 256)
    assert scene.store.cpu_seconds() > store_before
    assert work.error(download(scene.bucket(), ran.outputs)) < 1e-6
    shorter, _longer = sorted(call.seconds for call in ran.calls)
    assert ran.uncounted_seconds >= shorter
    assert Ours(2).run(scene, work, 256).uncounted_seconds == 0


HELPER = """
from pathlib import Path
def groups(): return Path("/proc/self/cgroup").read_text().count("gradsharding-bench-")
ON_IMPORT = groups()
"""


def test_a_function_has_its_share_of_a_processor_once_it_has_started(scene, tmp_path):
    """As on AWS Lambda, which gives a whole one to what is imported."""
    from functions import Size

    scene, _ = scene
    if scene.functions.quota_folder is None:
        pytest.skip("no cgroup of the processor controller may be made here")
    (tmp_path / "helper.py").write_text(HELPER)
    program = tmp_path / "program.py"
    program.write_text(
        "import helper\nif __name__ == '__main__': print(helper.ON_IMPORT, helper.groups(), input())"
    )
    ended = scene.functions.run([sys.executable, str(program)], b"job", Size(64, 0.5))
    assert (ended.stdout, ended.status) == (b"0 1 job\n", 0), ended.stderr


def test_a_function_that_wants_too_much_is_killed_and_says_so(scene):
    from systems import Tree

    scene, work = scene
    ran = Tree("tree", "published").run(scene, work, 64)
    assert ran.oom
    assert len(ran.calls) == 4, "the root is not tried when a leaf has died"
