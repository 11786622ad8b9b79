"""An operator whose store never responds; test_process.py runs it as a subprocess."""

import asyncio
import os
import sys
import threading

from gradsharding.kube.logs import configure
from gradsharding.kube.main import run
from gradsharding.kube.runtime.settings import read_settings
from gradsharding.kube.wiring import OperatorWiring


class Hanging:
    """A bucket whose every operation hangs, as with a store behind a dead network."""

    origin, name = "http://store.svc:9000", "federation"

    def __getattr__(self, operation):
        def hang(*_, **__):
            sys.stderr.write(f"hanging in {operation}\n")
            threading.Event().wait()

        return hang


settings = read_settings(os.environ)
configure(as_json=True)
wiring = OperatorWiring(bucket=lambda *_: Hanging(), resolve=lambda host: [])
asyncio.run(run(settings, ["default"], wiring=wiring))
