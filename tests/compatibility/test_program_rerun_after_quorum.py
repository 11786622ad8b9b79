"""A large update that is in transit when its round misses the quorum counts in the rerun."""

import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qs, urlsplit

import numpy as np
import safetensors.numpy
from compatibility.invited_site import POINTER, TIMEOUT_SECONDS, create_series, invite_site
from compatibility.replay_store import Handler

from gradsharding import sdk

PARAMETERS = 12 << 20
"""48 MiB, the smallest model for which invited sites send parts."""


def delay_update(store, until):
    """Hold back the update, and keep the round from closing before the site has begun to send it."""
    is_sending = threading.Event()

    class SlowLink(Handler):
        def do_PUT(self):  # noqa: N802
            if "/1/updates/" in self.path:
                is_sending.set()
                until.wait(TIMEOUT_SECONDS)
            self.serve()

        def do_GET(self):  # noqa: N802
            prefix = parse_qs(urlsplit(self.path).query).get("prefix")
            if prefix == ["1/updates/"] and POINTER in store.objects:
                is_sending.wait(TIMEOUT_SECONDS)
            self.serve()

    store.RequestHandlerClass = SlowLink


def send_update(federation):
    federation.wait(timeout_seconds=TIMEOUT_SECONDS, poll_seconds=0.1)
    federation.upload({"weight": np.ones(PARAMETERS, np.float32)}, num_examples=10)


def test_rerun_has_the_update(store, tmp_path):
    has_failed = threading.Event()
    delay_update(store, until=has_failed)
    series = create_series(
        store,
        PARAMETERS,
        deadline_seconds=1,
        rounds=1,
        onRoundFailure="Stop",
        onSilentMembers="Fail",
    )
    with invite_site(series, tmp_path) as federation, ThreadPoolExecutor() as pool:
        site = pool.submit(send_update, federation)
        first = sdk.run_series(series, check=False)
        has_failed.set()
        site.result()
    assert not first.succeeded

    rerun = sdk.run_series(series)

    assert np.all(safetensors.numpy.load(store.get(rerun.key))["weight"] == 1)
    assert store.uploads == {}
