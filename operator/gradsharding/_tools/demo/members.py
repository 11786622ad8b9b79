"""Demo clients that follow a series using only a file of presigned URLs."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from threading import Event
from typing import TYPE_CHECKING, Any

import safetensors.numpy
from threadpoolctl import threadpool_limits

from gradsharding._shared.documents.urls import UrlSet
from gradsharding._site.federation.errors import TooLate
from gradsharding._site.federation.federation import Federation
from gradsharding._site.transport.connection.store import Store
from gradsharding._tools.demo import training
from gradsharding._tools.demo.averaging import MEMORY_MIB
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.setup.issuing import Issuer, register_clients
from gradsharding._tools.setup.urls import series_scope
from gradsharding.api.series import SeriesSpec, parse_series

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from gradsharding._shared.store import Bucket
    from gradsharding._shared.store.embedded import EmbeddedStore
    from gradsharding._tools.demo.training import Examples

CLIENTS = 5
SHAPE = (64, 128, training.CLASSES)
INITIAL = "series/0/model.safetensors"
POINTER = "series/latest.json"
SCHEDULE = training.Schedule(epochs=1, batch=16, rate=0.1)

_LIFETIME = timedelta(hours=1)
_POLL_SECONDS = 0.2


def series_of(bucket: Bucket, rounds: int) -> SeriesSpec:
    """Build the demo's series from a manifest that the CLI and kubectl also accept."""
    template: dict[str, Any] = {
        "store": {"endpoint": bucket.origin},
        "updates": {
            "bucket": bucket.name,
            "prefix": "series/{round}/updates/",
            "minCount": 1,
            "maxCount": CLIENTS,
            "deadlineSeconds": 60,
        },
        "output": {"bucket": bucket.name, "key": "series/{round}/model.safetensors"},
        "function": {"memoryMiB": MEMORY_MIB},
    }
    return parse_series(
        {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationSeries",
            "metadata": {"name": "digits"},
            "spec": {
                "rounds": rounds,
                "initialModel": {"key": INITIAL},
                "pointer": {"bucket": bucket.name, "key": POINTER},
                "template": template,
            },
        }
    )


def upload_initial_model(bucket: Bucket, seed: int) -> None:
    """Upload the model that the first round starts from."""
    bucket.put(INITIAL, safetensors.numpy.save(dict(training.initial(SHAPE, seed))))


def issue(store: EmbeddedStore, bucket: str, series: SeriesSpec) -> list[UrlSet]:
    """Issue each client's URLs, like ``gradsharding upload-urls``."""
    signing = Store(store.endpoint, bucket, store.access_key, store.secret_key, region=store.region)
    issuer = Issuer(signing, _LIFETIME)
    request = series_scope(series, Runtime()).request
    clients = [f"client-{number}" for number in range(CLIENTS)]
    register_clients(store.bucket(bucket), request, clients)
    return [issuer.issue(client, request) for client in clients]


@contextmanager
def running_clients(
    urls: Sequence[UrlSet], shares: Sequence[Examples], seed: int, folder: Path
) -> Iterator[None]:
    """Run each client in a thread until the series ends or the block exits.

    Re-raises the first error of any client.
    """
    stop = Event()
    with (
        threadpool_limits(1, user_api="blas"),
        ThreadPoolExecutor(len(urls)) as pool,
    ):
        working: list[Future[None]] = []
        try:
            for number, (url_set, examples) in enumerate(zip(urls, shares, strict=True)):
                file = folder / f"client-{number}.safetensors"
                working.append(
                    pool.submit(_take_part, url_set, examples, (seed, number), file, stop)
                )
            yield
        finally:
            stop.set()
    for future in working:
        future.result()


def _take_part(
    urls: UrlSet, examples: Examples, seed: Sequence[int], file: Path, stop: Event
) -> None:
    federation = Federation(urls=urls)
    while not stop.is_set():
        try:
            pointer = federation.wait(timeout_seconds=1.0, poll_seconds=_POLL_SECONDS)
        except TimeoutError:
            continue
        if pointer.has_ended:
            return
        federation.download(file)
        model = safetensors.numpy.load_file(file)
        update = training.train(model, examples, SCHEDULE, (*seed, pointer.round))
        try:
            federation.upload(update, num_examples=len(examples))
        except TooLate:
            continue
