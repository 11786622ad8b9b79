"""The runner of the side-by-side benchmarks: what is kept, what goes on, and what the page says."""

from dataclasses import replace
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
RESULTS = ROOT / "benchmarks/results/side_by_side.json"


class Systems:
    """A bench on which every round takes no time. ``needs``: MiB, by system."""

    def __init__(self, needs):
        self.needs, self.tried = needs, []

    def upload(self, work, form):
        return None

    def scene(self, limited):
        from contextlib import nullcontext

        return nullcontext()

    def trial(self, scene, experiment, system, memory_mib, repeat):
        from experiments import Trial

        self.tried.append((system.name, memory_mib, repeat))
        oom = memory_mib < self.needs[system.name]
        return Trial(
            experiment.name, experiment.work.name, system.name, memory_mib, repeat, oom, 2.0, 1.0, 4,
            10**8, 10**7, 80, 9, 10**9, 10**8, 1e-8,
        )  # fmt: skip


class System:
    def __init__(self, name):
        self.name = name


def experiment(name, systems, repeats=3, memory_mib=1024):
    import layouts
    from experiments import Experiment
    from updates import Workload

    work = Workload(layouts.small(), 4)
    return Experiment(name, work, tuple(map(System, systems)), repeats, False, memory_mib)


@pytest.fixture
def kept(tmp_path):
    from side_by_side import Kept

    return Kept(tmp_path / "results" / "kept.json", anew=False)


def test_systems_take_turns_and_what_is_there_is_not_measured_again(kept, tmp_path):
    from experiments import SPEED
    from side_by_side import Kept, measure

    two = experiment(SPEED, ["ours M=4", "server"])
    bench = Systems({"ours M=4": 0, "server": 0})
    measure(bench, kept, replace(two, repeats=2))
    assert bench.tried == [(name, 1024, n) for n in (0, 1) for name in ("ours M=4", "server")]
    bench.tried.clear()
    again = Kept(tmp_path / "results" / "kept.json", anew=False)
    assert again.trials == kept.trials
    measure(bench, again, two)
    assert bench.tried == [("ours M=4", 1024, 2), ("server", 1024, 2)]
    assert Kept(tmp_path / "results" / "kept.json", anew=True).trials == []


@pytest.mark.parametrize(
    ("need", "least"), [(1, 128), (129, 192), (1770, 2048), (3009, 4096), (4097, 10_240)]
)
def test_the_smallest_cap_is_found_by_halving(kept, need, least):
    from experiments import CEILING
    from side_by_side import measure, smallest

    alone = experiment(CEILING, ["server"], repeats=1, memory_mib=None)
    bench = Systems({"server": need})
    measure(bench, kept, alone)
    assert smallest(kept, alone.work, System("server")) == least
    assert len(bench.tried) <= 2 + 4, "the likely cap, its neighbour, and halves of ten"
    asked = len(bench.tried)
    measure(bench, kept, alone)
    assert len(bench.tried) == asked


@pytest.mark.parametrize(
    ("system", "need", "caps"),
    [
        ("ours M=4", 110, [128]),
        ("paper M=4", 450, [512, 384]),
        ("tree published", 1600, [1769, 1024]),
        ("server", 800, [768, 1024]),
    ],
)
def test_the_smallest_cap_is_looked_for_beside_the_likely_one(kept, system, need, caps):
    import layouts
    from experiments import CEILING
    from side_by_side import measure
    from updates import Workload

    alone = experiment(CEILING, [system], repeats=1, memory_mib=None)
    bench = Systems({system: need})
    measure(bench, kept, replace(alone, work=Workload(layouts.vgg16(), 4)))
    assert [cap for _, cap, _ in bench.tried] == caps


def test_with_four_clients_lifl_is_the_tree():
    from experiments import plan

    by_work = {}
    for one in plan(False, ()):
        by_work.setdefault(one.work.clients, set()).update(s.name for s in one.systems)
    assert {"lifl published", "lifl shared"} <= by_work[20]
    assert "lifl published" not in by_work[4]
    assert "lifl shared" in by_work[4]


def test_who_finishes_under_no_cap_is_billed_nothing(kept):
    from experiments import CEILING, COST
    from side_by_side import measure

    bench = Systems({"server": 100_000})
    measure(bench, kept, experiment(CEILING, ["server"], repeats=1, memory_mib=None))
    assert all(trial.oom for trial in kept.trials)
    bench.tried.clear()
    measure(bench, kept, experiment(COST, ["server"], memory_mib=None))
    assert bench.tried == []


def test_every_figure_of_the_page_comes_from_the_trials(tmp_path):
    from benchmarks_page import write_page
    from bills import dollars
    from experiments import COST, SPEED, Trial

    def trial(name, system, seconds, repeat, **more):
        row = Trial(name, "VGG-16, 512 MiB, N=4", system, 128, repeat, False, seconds, seconds, 4)
        return replace(row, **more)

    trials = [
        trial(name, system, seconds * (1 + repeat), repeat)
        for name in (SPEED, COST)
        for system, seconds in (("ours M=4", 2.0), ("tree published", 20.0))
        for repeat in range(3)
    ]
    write_page({"machine": "a small one"}, trials, tmp_path)
    page = (tmp_path / "benchmarks.md").read_text()
    assert "a small one" in page
    assert "| **ours M=4** | 4 (2 … 6) | 1.00 |" in page
    assert "| tree published | 40 (20 … 60) | 10.00 |" in page
    assert "Measured" in page
    assert "PASS" in page
    assert dollars(trials[0]) == pytest.approx(2 * 1.66667e-5 + 4 * 2e-7)
    for name in ("speed", "cost"):
        assert (tmp_path / "benchmarks" / f"{name}-vgg-16-512-mib-n-4.png").stat().st_size > 5000
    killed = [replace(t, oom=t.system == "tree published" and t.repeat == 1) for t in trials]
    write_page({}, killed, tmp_path)
    page = (tmp_path / "benchmarks.md").read_text()
    assert page.count("Killed for its memory, and not in the table: **tree published**.") == 2
    assert "| tree published |" not in page
    failing = [replace(t, gb_seconds=1.0) for t in trials]
    write_page({}, failing, tmp_path)
    assert "FAIL" in (tmp_path / "benchmarks.md").read_text()


@pytest.mark.skipif(not RESULTS.exists(), reason="nobody has measured yet")
def test_the_page_in_the_repository_is_that_of_its_results(tmp_path):
    from side_by_side import make_page

    make_page(tmp_path)
    for page in ("benchmarks.md", "benchmarks-paper.md"):
        assert (tmp_path / page).read_text() == (ROOT / "docs" / page).read_text()
    made = sorted(path.name for path in (tmp_path / "benchmarks").iterdir())
    assert made == sorted(path.name for path in (ROOT / "docs/benchmarks").iterdir())


def test_a_round_on_a_cluster_is_told_by_its_events(tmp_path):
    from benchmarks_cluster import cluster_section

    def look(seconds, pods, ready, shards):
        return {"seconds": seconds, "phase": "", "pods": pods, "ready": ready, "shards": shards}

    found = {
        "what": "2 x 64 MiB, 2 shards", "machine": "a small one", "kubernetes": "v1", "memory_mib": 256, "gone_after": 70.2,
        "cold": [look(0.1, 0, 0, 0), look(2.0, 1, 0, 0), look(3.0, 2, 2, 1), look(4.5, 2, 2, 2)],
        "warm": [look(0.1, 2, 2, 0), look(1.2, 2, 2, 2)],
    }  # fmt: skip
    text = cluster_section(found, tmp_path)
    assert "| 2 pods are ready | 3.0 | 0.1 |" in text
    assert "| all 2 shards are done | 4.5 | 1.2 |" in text
    assert (tmp_path / "cluster-round.png").stat().st_size > 1000
