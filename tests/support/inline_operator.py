"""An operator process with default timing, for the store at ``argv[1]``. It reduces in a thread."""

import asyncio
import gc
import os
import sys

from support.inline_platform import InlinePlatform

from gradsharding._shared.allocator import release_large_blocks
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.kube.logs import configure
from gradsharding.kube.main import run
from gradsharding.kube.runtime.settings import read_settings
from gradsharding.kube.wiring import RETRY_POLICY, OperatorWiring

endpoint = sys.argv[1]


def connect(spec, name, keys, _ca_pem, _check_host):
    region = spec.store.region
    return S3Bucket.connect(endpoint, name, region, keys, retry_policy=RETRY_POLICY, proxies={})


def platform(*_):
    return InlinePlatform(endpoint)


configure(as_json=True)
wiring = OperatorWiring(bucket=connect, choose_platform=lambda *_: platform, resolve=lambda _: [])
# As in ``run_until_signal``:
release_large_blocks()
gc.freeze()
asyncio.run(run(read_settings(os.environ), ["default"], wiring=wiring))
