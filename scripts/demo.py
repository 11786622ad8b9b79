"""Train one model with ten sites, and show what aggregating it takes (`make demo`).

This is the first part of `gradsharding demo` without its baselines and plots, so it needs few
packages.
"""

# ruff: noqa: T201

import asyncio
import sys
import tempfile
from functools import partial
from pathlib import Path

from gradsharding._coordinator.platforms.local.capped import UNCAPPED_KIND
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.platforms.local.pool import ReducerPool
from gradsharding._coordinator.rounds.state.step import Finished
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.embedded import EmbeddedStore
from gradsharding._tools.demo import averaging, training
from gradsharding._tools.demo.federation import (
    DemoFederation,
    Setting,
    check_mean,
    download,
    training_pool,
)
from gradsharding._tools.running.rounds import run_on_platform
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import GradsShardingError

MIB = 1 << 20
SETTING = Setting(rounds=5)
ENDING = """
Every average matched NumPy's, bit for bit.
Next, try your own model (docs/guides/simulate.md):
  python3 -m venv ~/gradsharding-env && . ~/gradsharding-env/bin/activate
  pip install '.[all]' && gradsharding simulate --help"""


def aggregate(bucket: Bucket, pool: ReducerPool, spec: RoundSpec) -> Finished:
    """Run a round in local, memory-capped processes."""
    platform = LocalPlatform(pool=pool)
    return asyncio.run(run_on_platform(spec, bucket, bucket, platform, True, lambda *_: None))


def memory_of(run: averaging.RoundRun) -> str:
    """Describe the peak memory of a round's largest function."""
    peak = round(run.peak_bytes / MIB)
    if run.cap == UNCAPPED_KIND:
        return f"{peak} MiB, without a cap"
    return f"{peak} of {averaging.MEMORY_MIB} MiB"


def train(bucket: Bucket, pool: ReducerPool) -> None:
    """Run the rounds, and print a line for each."""
    federation = DemoFederation(SETTING)
    model = training.initial(SETTING.shape, SETTING.seed)
    print("round  accuracy  functions  memory of each", flush=True)
    for number in range(1, SETTING.rounds + 1):
        spec = averaging.round_spec(bucket, f"digits/{number}", SETTING.clients)
        take_part = partial(federation.take_part, bucket, spec.updates.prefix, number, model)
        with training_pool() as sites:
            updates = list(sites.map(take_part, range(SETTING.clients)))
        run = averaging.run(spec, partial(aggregate, bucket, pool))
        model = download(bucket, spec.output.key)
        check_mean(model, updates, federation.examples)
        accuracy = training.accuracy(model, federation.test)
        print(f"{number:>5}  {accuracy:>8.1%}  {run.shards:>9}  {memory_of(run)}", flush=True)


def main() -> None:
    """Train on a temporary store."""
    uploaded = round(SETTING.clients * SETTING.update_bytes / MIB)
    print(f"{SETTING.clients} sites learn to read digits, and upload {uploaded} MiB per round.\n")
    with (
        # The system's temporary folder may be in memory, and too small for the updates.
        tempfile.TemporaryDirectory(prefix=".demo-", dir=Path.cwd()) as folder,
        EmbeddedStore.start(Path(folder)) as store,
        ReducerPool() as pool,
    ):
        train(store.create_bucket("digits"), pool)
    print(ENDING)


if __name__ == "__main__":
    try:
        main()
    except GradsShardingError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
