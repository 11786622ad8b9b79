"""The paper's full matrix: its parts, what is left of them, what that will take, and its page."""

import re
from dataclasses import replace

import pytest


@pytest.fixture
def kept(tmp_path):
    from kept import Kept

    return Kept(tmp_path / "paper.json", anew=False)


def part(name):
    from paper_matrix import parts

    return next(one for one in parts(("flower", "nvflare")) if one.name == name)


def trial(experiment, work, system, **more):
    """A round of VGG-16 with four clients, or whatever ``more`` says."""
    from experiments import Trial

    row = Trial(experiment, work, system, 1024, 0, False, 30.0, 10.0, 4, 10**9, 10**9, 80, 4)
    return replace(row, **more)


VGG_4 = "VGG-16, 512 MiB, N=4"


def everything(kept, asked, oom_below=0):
    """Keep a trial for whatever is left, as if it had been measured."""
    from experiments import CEILING
    from kept import next_cap

    for experiment in asked.experiments:
        work = experiment.work.name
        for system in experiment.systems:
            if experiment.name == CEILING:
                while cap := next_cap(kept, experiment.work, system):
                    kept.add(trial(CEILING, work, system.name, memory_mib=cap, oom=cap < oom_below))
                continue
            for repeat in range(experiment.repeats):
                kept.add(trial(experiment.name, work, system.name, repeat=repeat, load=1.5))


def test_the_matrix_is_the_papers():
    from experiments import CEILING, COST, GROWTH, SPEED

    speed = part("vgg16-speed").experiments[0]
    assert (speed.name, speed.work.clients, speed.work.layout.mebibytes) == (SPEED, 20, 512)
    assert len(speed.systems) == 12
    assert [e.name for e in part("vgg16-cost").experiments] == [CEILING, COST]
    sweep = part("sweep").experiments
    assert {e.name for e in sweep} == {GROWTH}
    names = [s.name for e in sweep for s in e.systems]
    assert names == [f"{kind} M={m}" for kind in ("ours", "paper") for m in (1, 2, 4, 8, 16)]
    for name, mebibytes in (("gpt2-large", 2953), ("5gb", 5120)):
        for what in ("speed", "caps", "cost"):
            work = part(f"{name}-{what}").experiments[0].work
            assert (work.clients, work.layout.mebibytes) == (4, mebibytes)
    for mebibytes in (43, 85, 171, 256, 341):
        assert part(f"crossover-{mebibytes}").experiments[1].work.layout.mebibytes == mebibytes


def test_parts_and_systems_are_asked_for_by_name():
    from bench_paper import chosen
    from paper_matrix import parts

    matrix = parts(())
    assert chosen(matrix, [], [], 3) == matrix
    (one,) = chosen(matrix, ["vgg16-cost", "sweep"], ["tree full"], 1)
    assert one.name == "vgg16-cost"
    assert [(e.repeats, [s.name for s in e.systems]) for e in one.experiments] == [
        (1, ["tree full"])
    ] * 2
    with pytest.raises(SystemExit, match="There is no part 'vgg': it is one of crossover-43, "):
        chosen(matrix, ["vgg"], [], 3)
    with pytest.raises(SystemExit, match="There is no system 'flower': it is one of lifl full, "):
        chosen(matrix, [], ["flower"], 3)


def test_what_was_kept_is_not_left(kept):
    from paper_estimate import left

    asked = part("vgg16-cost")
    caps, cost = asked.experiments
    assert left(kept, caps)["ours M=4"][1] == 2
    assert left(kept, cost)["ours M=4"][1] == 3
    kept.add(trial("ceiling", caps.work.name, "ours M=4", memory_mib=768))
    kept.add(trial("cost", cost.work.name, "ours M=4", repeat=1))
    assert left(kept, caps)["ours M=4"][1] == 1
    assert left(kept, cost)["ours M=4"][1] == 2
    everything(kept, asked)
    assert left(kept, caps) == left(kept, cost) == {}


def test_who_finished_under_no_cap_is_not_billed(kept):
    from paper_estimate import left

    caps, cost = part("gpt2-large-cost").experiments
    everything(kept, replace(part("gpt2-large-cost"), experiments=(caps,)), oom_below=10_241)
    assert left(kept, cost) == {}


def test_time_goes_with_the_longest_way_under_limits_and_with_all_bytes_without():
    from experiments import COST, SPEED
    from paper_estimate import Measured
    from systems import Paper, Tree

    work = part("vgg16-cost").experiments[0].work
    tree, paper = Tree("tree", "published"), Paper(8)
    measured = Measured(
        [trial(name, VGG_4, s) for name in (COST, SPEED) for s in ("paper M=4", "tree published")]
    )
    # Four clients: 2 leaves of 2 and a root of 2. Twenty: 4 leaves of 5 and a root of 4.
    assert measured.seconds(tree, work, limited=True) == pytest.approx(30 * (6 + 5) / (3 + 3))
    assert measured.seconds(tree, work, limited=False) == pytest.approx(30 * (24 + 5) / (6 + 3))
    assert measured.seconds(paper, work, limited=True) == pytest.approx(30 * 21 / 8 / (5 / 4))
    assert measured.seconds(paper, work, limited=False) == pytest.approx(30 * 21 / 5)


def test_the_nearest_workload_says_it():
    from experiments import SPEED
    from ours import Ours
    from paper_estimate import Measured

    rows = [trial(SPEED, "ResNet-18, 43 MiB, N=20", "ours M=4", seconds=3000.0)]
    rows += [trial(SPEED, VGG_4, "ours M=4", seconds=10.0)]
    work = part("gpt2-large-speed").experiments[0].work
    expected = 10.0 * 774_030_080 / 134_301_514
    assert Measured(rows).seconds(Ours(4), work, limited=False) == pytest.approx(expected)


def test_memory_goes_with_the_objects_that_are_held_up_to_the_cap():
    from experiments import SPEED
    from ours import Ours
    from paper_estimate import Measured
    from systems import Paper, Tree

    names = ("ours M=4", "paper M=4", "tree published")
    measured = Measured([trial(SPEED, VGG_4, name, largest_peak=10**9) for name in names])
    work = part("gpt2-large-speed").experiments[0].work
    times = 774_030_080 / 134_301_514
    assert measured.memory(Ours(4), work, 10_240) == 4 * 10**9
    assert measured.memory(Paper(4), work, 10_240) == pytest.approx(4 * 10**9 * times)
    assert measured.memory(Paper(16), work, 10_240) == pytest.approx(4 * 10**9 * times)
    assert measured.memory(Tree("tree", "published"), work, 1024) == 2 << 30


def test_a_part_is_estimated_from_what_is_left(kept):
    from bench_paper import chosen
    from experiments import COST, SPEED, UPLOAD
    from paper_estimate import Measured, expect, together, words

    rows = [trial(name, VGG_4, "ours M=4", largest_peak=10**8) for name in (COST, SPEED)]
    rows += [trial(UPLOAD, VGG_4, "updates", seconds=100.0, bytes_in=10**10)]
    (asked,) = chosen([part("vgg16-cost")], [], ["ours M=4"], 3)
    found = expect(asked, kept, Measured(rows))
    size = 4 * 134_301_514
    assert found.trials == 2 + 3
    assert found.seconds == pytest.approx(5 * 30 * 21 / 5)
    assert found.disk == 20 * size + 5 * size
    assert found.uploading == pytest.approx(20 * size / 10**8)
    assert found.memory > 4 * 10**8
    tight = expect(asked, kept, Measured(rows), garbage=size)
    assert tight.disk == 20 * size + 2 * size
    assert tight.uploading == pytest.approx(6 * found.uploading)
    text = words({"vgg16-cost": found, "again": found})
    assert "vgg16-cost            5     0.2" in text
    assert "together             10     0.4" in text
    assert together({"one": found, "two": found}).disk == found.disk
    everything(kept, asked)
    assert expect(asked, kept, Measured(rows))[:4] == (0, 0.0, 0.0, 0)


def test_without_measured_trials_there_is_no_estimate():
    from paper_estimate import Measured
    from systems import Server

    with pytest.raises(SystemExit, match="no measured trial to estimate by: run make bench once"):
        Measured([])
    measured = Measured([trial("cost", VGG_4, "ours M=4")])
    with pytest.raises(SystemExit, match="no measured trial of server to estimate by"):
        measured.seconds(Server("server"), part("vgg16-speed").experiments[0].work, limited=False)


def test_what_does_not_fit_into_memory_is_left_out_and_said():
    from bench_paper import chosen
    from experiments import SPEED
    from paper_estimate import Measured, fitting

    names = ("ours M=4", "tree published")
    measured = Measured([trial(SPEED, VGG_4, name, largest_peak=10**9) for name in names])
    (asked,) = chosen([part("gpt2-large-caps")], [], names, 3)
    fits, said = fitting(asked, measured, 6 * 10**9)
    assert [s.name for s in fits.experiments[0].systems] == ["ours M=4"]
    assert said == [
        "gpt2-large-caps leaves tree published out: its functions hold 13 GB at once, and 6 GB are free."
    ]
    assert fitting(asked, measured, 10**9)[0].experiments == ()


def test_a_short_disk_is_said(tmp_path):
    from paper_estimate import short_of_disk

    assert short_of_disk(1000, tmp_path) is None
    said = short_of_disk(10**18, tmp_path)
    assert said.startswith(f"This needs 1000000000 GB of disk, and {tmp_path} has ")
    assert "--folder, or fewer parts with --only" in said


class Buckets:
    """A store that notes what becomes of its bucket."""

    def __init__(self):
        self.server, self.did = self, []

    def create_bucket(self, name):
        self.did.append("create")
        return name

    def remove_bucket(self, _name):
        self.did.append("remove")


class Work:
    def __init__(self, name, store):
        self.name, self._store = name, store

    def upload(self, _bucket, form):
        self._store.did.append(f"{self.name}: {form}")

    def form_bytes(self, _form):
        return 7


def test_only_the_forms_that_are_read_are_uploaded_and_other_workloads_go():
    from experiments import GARBAGE_BYTES
    from side_by_side import Bench

    store = Buckets()
    bench = Bench(store, None, None, {})
    one, two = Work("one", store), Work("two", store)
    kept = bench.upload(one, "updates")
    assert (kept.experiment, kept.work, kept.system, kept.bytes_in) == (
        "upload",
        "one",
        "updates",
        7,
    )
    assert bench.upload(one, "updates") is None
    bench.upload(one, "shards-4")
    assert store.did == ["create", "one: updates", "create", "one: shards-4"]
    store.did.clear()
    bench.upload(two, "updates")
    assert store.did == ["remove", "create", "two: updates"]
    store.did.clear()
    bench.garbage = bench.most_garbage = GARBAGE_BYTES
    bench.upload(two, "updates")
    assert store.did == []
    bench.garbage += 1
    bench.upload(two, "updates")
    bench.upload(two, "updates")
    assert store.did == ["remove", "create", "two: updates"]


def test_a_part_finds_the_updates_that_the_one_before_left():
    from side_by_side import Bench

    store = Buckets()
    bench, work = Bench(store, None, None, {}), Work("one", store)
    for form in ("updates", "whole"):
        bench.upload(work, form)
    bench.make_room({"updates"})
    assert bench.upload(work, "updates") is None
    bench.make_room({"updates", "shards-8"})
    assert store.did[-1] == "remove"


def test_rounds_whose_functions_took_turns_say_so_and_pass_no_goal(tmp_path):
    from benchmarks_trials import sections

    rows = [
        trial("apart", VGG_4, "ours M=16", calls=16, seconds=20.0, gb_seconds=288.0),
        trial("apart", VGG_4, "ours M=1", calls=1, seconds=300.0, gb_seconds=299.0),
    ]
    (page,) = sections(rows, tmp_path)
    assert "| ours M=16 | 20 (20 … 20) | 15.00 | 18 (18 … 18) |" in page
    assert "no round's wall time" in page.replace("\n", " ")
    assert "PASS" not in page


def test_the_page_says_what_was_run_and_what_not(kept, tmp_path):
    from benchmarks_paper import write_paper_page

    everything(kept, part("vgg16-speed"))
    everything(kept, replace(part("sweep"), experiments=part("sweep").experiments[:1]))
    everything(kept, part("crossover-85"))
    write_paper_page([kept], tmp_path)
    page = (tmp_path / "benchmarks-paper.md").read_text()
    assert "| vgg16-speed | 12 systems, VGG-16, 512 MiB, N=20 | run |  |" in page
    assert "| sweep | 10 systems, VGG-16, 512 MiB, N=20 | **run in part** | paper M=1 (3), " in page
    assert "| 5gb-cost | 5 systems, synthetic 5 GB, 5120 MiB, N=4 | **not run** | all |" in page
    assert "## Speed without limits: VGG-16, 512 MiB, N=20" in page
    assert "## More shards: VGG-16, 512 MiB, N=20" in page
    assert "| VGG-16 | GradsSharding (paper) | 4 | 835 | 67.2 |" in page
    assert "85 MiB, N=20" not in page.partition("nothing about any system")[2]
    assert "before each trial, which holds the trial before it: 1.5 to 1.5." in page


def test_the_smallest_cap_is_shown_with_what_the_round_took_there(kept, tmp_path):
    from benchmarks_trials import sections

    work = "GPT-2 Large, 2953 MiB, N=4"
    for cap, seconds, oom in ((768, 20.0, False), (256, 40.0, False), (192, 1.0, True)):
        row = trial("ceiling", work, "ours M=4", memory_mib=cap, seconds=seconds, oom=oom)
        kept.add(replace(row, largest_peak=cap * 10**6))
    kept.add(trial("ceiling", work, "flower", memory_mib=10_240, oom=True))
    (page,) = sections(kept.trials, tmp_path)
    assert "| ours M=4 | 256 | 40.0 | 256 | 192 |" in page
    assert "| flower | none |  |  | 10,240 |" in page


def test_the_papers_way_of_the_sweep_stands_beside_ours(kept, tmp_path):
    from benchmarks_trials import sections

    everything(kept, part("sweep"))
    (page,) = sections(kept.trials, tmp_path)
    assert "| the paper's way, here, in 1,024 MiB |" in page
    assert "| 16 | 30 (30 … 30) | 1.00 | 8.46 | 30 (30 … 30) |" in page


def test_the_measured_crossover_stands_beside_the_model(kept):
    import crossover_measured
    from kept import RESULTS, Kept, Run

    fitted = Kept(RESULTS, anew=False).trials
    assert crossover_measured.section(fitted, []) is None
    everything(kept, part("crossover-85"))
    assert crossover_measured.section([], [kept]) is None
    page = crossover_measured.section(fitted, [kept])
    assert "## From which size on, measured: 85 MiB, N=20" in page
    held = 954 / 1024  # of what its functions had
    usd = 1000 * (10 * held * 1.66667e-5 + 4 * 2e-7 + 80 * 4e-7 + 4 * 5e-6)
    assert f"| 85 | **ours M=4** | 954 / 128 | 3 | {usd:.3g} ({usd:.3g} … {usd:.3g}) |" in page
    page = page.replace("\n", " ")
    assert "at 85 MiB 1.00 times" in page
    assert (
        "ours is cheaper at none. The paper's way, without its clients' requests: at 85 MiB 1.00"
        in page
    )
    name, distance = re.search(
        r"The model is farthest from ([^:]+) at 85 MiB: ([+-]\d+)%\.", page
    ).groups()
    distances = dict(re.findall(r"\| 85 \| \**([^|*]+?)\** \|(?:[^|]+\|){4} ([+-]\d+)% \|", page))
    assert distances.keys() == {"ours M=4", "paper M=4", "tree published"}
    assert distances[name] == distance
    assert abs(int(distance)) == max(abs(int(other)) for other in distances.values())
    dear = [replace(t, gb_seconds=99.0) if t.system == "tree published" else t for t in kept.trials]
    page = crossover_measured.section(fitted, [Run(kept.surroundings, dear)]).replace("\n", " ")
    assert "ours is cheaper from 85 MiB on." in page
    assert "that has one: 1.5 to 1.5." in page
