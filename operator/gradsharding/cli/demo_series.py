"""Run the demo's series with clients that use only presigned URLs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from gradsharding.demo import training
from gradsharding.demo.federation import download
from gradsharding.demo.members import (
    CLIENTS,
    issue,
    running_clients,
    series_of,
    upload_initial_model,
)
from gradsharding.errors import RoundFailed
from gradsharding.platforms.local.platform import LocalPlatform
from gradsharding.sdk.series_loop import SeriesRun

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine
    from pathlib import Path

    from gradsharding.api.spec import RoundSpec
    from gradsharding.cli.lifecycle import Interrupts
    from gradsharding.platforms.base import Platform
    from gradsharding.platforms.local.pool import ReducerPool
    from gradsharding.rounds.step import Calls, Finished, Step
    from gradsharding.store import Bucket
    from gradsharding.store.embedded import EmbeddedStore

    Run = Callable[
        [RoundSpec, Bucket, Bucket, Platform, bool, Callable[[Step, Calls], None]],
        Coroutine[Any, Any, Finished],
    ]


def follow(
    store: EmbeddedStore,
    bucket: Bucket,
    rounds: int,
    seed: int,
    folder: Path,
    interrupts: Interrupts,
    run: Run,
    pool: ReducerPool | None = None,
) -> list[float]:
    """Run a series and return the accuracy (0 to 1) after each round.

    Clients keep their files in ``folder``. Raises RoundFailed and StoreError.
    """
    digits, test = training.load_digits(seed)
    split = training.dirichlet_split(digits.y, CLIENTS, alpha=1.0, seed=seed)
    series = series_of(store, bucket.name, rounds)
    upload_initial_model(bucket, seed)
    urls = [issue(store, series, f"client-{number}") for number in range(CLIENTS)]

    async def one(
        spec: RoundSpec, _unusable: Collection[str], tell: Callable[[Step], None]
    ) -> Finished:
        return await run(
            spec, bucket, bucket, LocalPlatform(pool=pool), True, lambda step, _calls: tell(step)
        )

    rest = SeriesRun(series, bucket, bucket, one, lambda _: None)
    with running_clients(urls, [digits.take(share) for share in split], seed, folder):
        end = interrupts.run(rest.run(), "")
    if end.failure is not None:
        raise RoundFailed(end.failure.reason, f"the series stopped: {end.failure.message}")
    keys = [series.round(number, None).output.key for number in range(1, rounds + 1)]
    return [training.accuracy(download(bucket, key), test) for key in keys]
