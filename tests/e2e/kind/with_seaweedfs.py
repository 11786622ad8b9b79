"""Run end-to-end tests on the embedded store: ``python -m e2e.kind.with_seaweedfs COMMAND...``.

The store listens only on loopback, so pods reach it through a proxy. S3_ENDPOINT must name a store
in the cluster, because the route to it shows which local address the pods can reach.
"""

import os
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

from support.e2e.s3_proxy import S3Proxy, own_address

from gradsharding._shared.store.embedded import EmbeddedStore


def main(command):
    host = own_address(os.environ["S3_ENDPOINT"])
    with (
        tempfile.TemporaryDirectory() as folder,
        EmbeddedStore.start(Path(folder)) as store,
        closing(S3Proxy(urlsplit(store.endpoint).netloc, host)) as proxy,
    ):
        environment = os.environ | {
            "S3_ENDPOINT": proxy.endpoint,
            "AWS_ACCESS_KEY_ID": store.access_key,
            "AWS_SECRET_ACCESS_KEY": store.secret_key,
        }
        environment.pop("MINIO_ENDPOINT", None)
        return subprocess.call(command, env=environment)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
