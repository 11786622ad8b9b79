"""``docs/benchmarks.md`` and its pictures, made of the trials alone."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks_cluster import cluster_section
from benchmarks_growth import growth_sections
from benchmarks_tables import load, paragraph
from benchmarks_training import training_sections
from benchmarks_trials import sections
from crossover import section as crossover_section
from crossover_measured import section as crossover_measured
from largest import section as largest_section
from updates import PERIOD, RANDOM_MODELS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from experiments import Trial
    from kept import Run

VALUES = paragraph(
    f"The clients' values come from {RANDOM_MODELS} random models, whose numbers repeat every {4 * PERIOD / 1e6:.0f} MB. "
    "Ours, Flower and NVFlare read one object for each client; "
    "of those that the others read there is one for each random model, which several clients share: with 20 clients they read "
    "a fifth as many different bytes from disk, and the rest from the machine's cache."
)


def write_page(
    surroundings: Mapping[str, str],
    trials: Sequence[Trial],
    docs: Path,
    growth: Mapping[str, Any] | None = None,
    paper: Sequence[Run] = (),
    training: Mapping[str, Any] | None = None,
    cluster: Mapping[str, Any] | None = None,
) -> None:
    """Write ``benchmarks.md`` into a folder, and its pictures into ``benchmarks/`` below it.
    ``growth`` is what ``growth.py`` keeps, ``paper`` what ``bench_paper.py`` does, ``training`` what
    ``training.py`` does, ``cluster`` what ``cluster_round.py`` does."""
    pictures = docs / "benchmarks"
    pictures.mkdir(exist_ok=True)
    parts = [_head(surroundings, trials), *sections(trials, pictures), largest_section()]
    parts += filter(None, [crossover_section(trials, pictures), crossover_measured(trials, paper)])
    if training is not None:
        parts += training_sections(training, trials, pictures)
    if cluster is not None:
        parts.append(cluster_section(cluster, pictures))
    parts += growth_sections(growth or {}, pictures)
    parts.append(_TAIL)
    (docs / "benchmarks.md").write_text("\n\n".join(parts) + "\n", encoding="utf-8")


def _head(surroundings: Mapping[str, str], trials: Sequence[Trial]) -> str:
    about = "\n".join(
        f"* {name}: {f'`{text}`' if name == 'command' else text}"
        for name, text in surroundings.items()
    )
    minutes = sum(trial.seconds for trial in trials) / 60
    return f"""# Side by side

GradsSharding beside the systems of its field: the paper's own way, trees of functions (λ-FL, LIFL), a parameter server, and
the aggregation of Flower and NVFlare. All of them read the same updates from the same store on the same machine in one run,
turn by turn, under caps that the kernel enforces. `make bench` makes this page; the tables of speed, memory and cost
come from `benchmarks/results/side_by_side.json`, which that run wrote, on the machine named here. Sections below that name another
program or machine come from the files beside it.

{about}

Rounds and uploads took {minutes:.0f} minutes together. {load(trials)}

What is compared:

* **ours M=4**: a whole round of this project with four shards, from the listing of the updates to the manifest, on the local
  platform. Its updates are safetensors files; everybody else but Flower and NVFlare reads flat `.npy` files. Where a small model's
  cost is compared, there is **ours M=2**, too: fewer functions ask for fewer objects.
* **paper M=4**: the algorithm of Barrak 2026. The clients cut their updates beforehand, and join the result themselves, which
  is not in the time here ([what that takes](performance.md#what-a-client-reads)).
* **tree** (λ-FL, two levels of ⌈√N⌉) and **lifl** (three levels of ⌈∛N⌉; with 4 clients it makes the tree's calls, whose rows are
  its own there), three variants each: *published*, whole objects in
  memory, as Barrak 2026 describes its own re-implementations, written anew here; *full*, our reader with an accumulator for
  the whole model; *streamed*, our reader and our fold in constant memory. The
  memory ceiling belongs to those re-implementations, neither to trees as such nor to the code of λ-FL and LIFL, which was not
  run. What a streamed tree still pays are bytes, hops and PUTs: every level reads and writes whole models again.
* **lifl shared**: LIFL's shared memory, all functions on one node, with sums that no store sees. Here they start anew for each
  call, where LIFL keeps its aggregators and places them: that was not built.
* **server**: a process that keeps the sum of a round in memory. It idles between rounds, and costs its machine all the time.
  Its rounds, and those of Flower and NVFlare, are timed without the start and the end of the process, which else would stand all the
  time. Functions are timed from their start to their answer, and ours also with what its coordinator tries before:
  whether a function starts.
* **flower** (`aggregate_arrayrecords` of Flower 1.42) and **nvflare** (`WeightedAggregationHelper` of NVFlare 2.9): their own
  code, with reads from S3 in front, each in its own environment.

Models have the names and shapes of torchvision's parameters, all F32; running means and other buffers are left out, as in the
paper's counts. {VALUES}

The store shares the machine's processors with the functions, and a byte that it writes costs it far more than one that it reads.
Without limits that is much of every round, and most of a tree's: see **CPU s of the store**. S3 would bring processors of its own.

**÷ ours** is the median of the ratios turn by turn; of a system that ran less often than ours it is the ratio of the
medians. MB are 10⁶ bytes, MiB 2²⁰: a cap of 4,096 MiB has 4,295 MB."""


_TAIL = """## On your own account

`python benchmarks/lambda_real.py` runs ours, the paper's functions and both trees in all variants on your own AWS account. It
prints what that will cost and asks, makes a bucket and a function for each system, and removes them at the end, also after
Ctrl-C. Billed milliseconds, memory and dollars of every round go into a JSON file and a table; `--help` says what is needed
before. No figure of this page comes from there: this project has run it against AWS's Lambda emulator only.

## The paper's full matrix

VGG-16 with 20 clients, how much faster more functions make it, and models of gigabytes are on [a page of their
own](benchmarks-paper.md), which says what of it was run."""
