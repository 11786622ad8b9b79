"""A deterministic FedAdam series, with clients that follow its pointer through the client library.

An update depends only on the downloaded model, the round and the client. Two runs of the series
therefore give the same bits, and a wrong starting model changes every later output.
"""

import copy
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import safetensors.numpy

from gradsharding.client import Federation, Store, TooLate
from gradsharding.errors import StoreError

CLIENTS = 3
NAMES = tuple(f"client-{client}" for client in range(CLIENTS))
POINTER = "training/latest.json"
MIB = 1 << 20


def model_key(number):
    """Return the key of a round's output. Round 0 is the initial model."""
    return f"training/{number}/model.safetensors"


def initial_model(mib):
    values = np.random.default_rng(0).standard_normal(int(mib * MIB) // 4, dtype=np.float32)
    return {"body.weight": values[:-256], "head.bias": values[-256:]}


def train(model, number, client):
    """Return a client's weights for a round."""
    generator = np.random.default_rng([number, client])
    return {
        name: values * np.float32(0.9) + generator.random(values.shape, dtype=np.float32)
        for name, values in sorted(model.items())
    }


def series_manifest(federation, name, rounds, function=None, **spec):
    """Build the series for a test bucket. ``function`` and ``spec`` override the defaults."""
    template = federation.manifest(
        "template",
        model_key("{round}"),
        updates_prefix="training/{round}/updates/",
        updates_minCount=CLIENTS,
        updates_maxCount=CLIENTS,
        updates_deadlineSeconds=3600,
        aggregation={"method": "FedAdam", "serverLearningRate": 0.1},
        output_statePrefix="training/{round}/state/",
    )["spec"]
    template["function"] |= function or {}
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationSeries",
        "metadata": {"name": name},
        "spec": {
            "rounds": rounds,
            "initialModel": {"key": model_key(0)},
            "pointer": {"bucket": federation.name, "key": POINTER},
            "template": template,
            **spec,
        },
    }


def with_members(series):
    """Return a series whose clients are members, and so can be invited."""
    series = copy.deepcopy(series)
    series["spec"]["members"] = [{"name": name} for name in NAMES]
    del series["spec"]["template"]["updates"]["maxCount"]  # the list of members replaces it
    return series


def invite_members(series, folder):
    """Invite the members with the environment's credentials, and return their invitation files."""
    from gradsharding.sdk import invite  # the first release lacks it, and also runs this module

    files = [Path(folder) / f"{name}.json" for name in NAMES]
    for name, file in zip(NAMES, files, strict=True):
        # Test clusters' stores use plain HTTP. Earlier releases lack ``insecure``, but every release
        # lets a replacement pass.
        invite(series, name, output=file, replace=True)
    return files


def upload_initial_model(federation, mib):
    """Upload the initial model. Each shard needs at least 5 MiB, except the last."""
    federation.bucket.put(model_key(0), safetensors.numpy.save(initial_model(mib)))


class Clients:
    """Run CLIENTS clients in threads until the series ends, retrying after store errors.

    Args:
        federation: The test bucket.
        before_upload: Callback receiving (round, client). It may block to delay the update.
        invitations: Each client's invitation file. Without them, clients use the store's keys.

    Attributes:
        errors: Unexpected exceptions, each of which ended a client.
        store_errors: Store errors that outlasted the client library's own retries.
    """

    WAIT_SECONDS = 5
    """How soon a waiting client notices the stop. It also limits each request for the pointer."""

    def __init__(self, federation, before_upload=lambda _round, _client: None, invitations=None):
        self._invitations = invitations
        self.errors, self.store_errors = [], []
        self._federation, self._before_upload = federation, before_upload
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(client,), daemon=True)
            for client in range(CLIENTS)
        ]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join(30)

    def _join(self, client, folder):
        if self._invitations:
            return Federation(urls=self._invitations[client], state_dir=Path(folder) / "state")
        store = self._federation.store
        bucket = Store(store.endpoint, self._federation.name, *store.keys, region=store.region)
        return Federation(bucket, POINTER, client=NAMES[client])

    def _upload(self, series, update, client):
        series.upload(update, num_examples=10 + client)

    def _run(self, client):
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            series = self._join(client, folder)
            stack.callback(series.close)
            while not self._stop.is_set():
                try:
                    pointer = series.wait(
                        timeout_seconds=self.WAIT_SECONDS, poll_seconds=0.25, tell=lambda _: None
                    )
                    if pointer.has_ended:
                        return
                    path = Path(folder) / "model.safetensors"
                    series.download(path)
                    update = train(safetensors.numpy.load_file(path), pointer.round, client)
                    self._before_upload(pointer.round, client)
                    self._upload(series, update, client)
                except TimeoutError, TooLate:
                    continue
                except StoreError as error:
                    self.store_errors.append(error)
                    self._stop.wait(0.5)
                except Exception as error:  # noqa: BLE001 - reported through `errors`
                    self.errors.append(error)
                    return
