"""The guide's nginx carries the uploads of 100 sites, which each send four parts at once."""

import os
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from http.client import HTTPSConnection

from support.gateways.process import PATIENCE_SECONDS
from support.gateways.servers import PORT, Nginx

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket

UPLOADS = 400
HALF = bytes(16 << 10)
PATIENT = {"location / {": "location / { client_body_timeout 1h;"}
"""On a busy machine, the first upload may wait for minutes until the last has begun."""


def test_simultaneous_uploads_succeed_without_retries(tmp_path):
    keys = static(os.environ["GATEWAYS_ACCESS_KEY"], os.environ["GATEWAYS_SECRET_KEY"])
    with ExitStack() as stack:
        gateway = Nginx(stack, tmp_path, "127.0.0.1", PATIENT)
        bucket = S3Bucket.connect(gateway.endpoint, "federation", "us-east-1", keys)
        context = ssl.create_default_context(cafile=gateway.certificate)

        def begin(number):
            url = bucket.presign("PUT", f"simultaneous/{number}", timedelta(hours=1), {})
            target = url.removeprefix(gateway.endpoint)
            client = HTTPSConnection("127.0.0.1", PORT, context=context, timeout=PATIENCE_SECONDS)
            stack.enter_context(closing(client))
            with suppress(OSError):
                client.request("PUT", target, HALF, {"Content-Length": str(2 * len(HALF))})
                return client
            return None

        # No upload ends before all have begun.
        with ThreadPoolExecutor(32) as pool:
            begun = [client for client in pool.map(begin, range(UPLOADS)) if client]
        for client in begun:
            with suppress(OSError):
                client.send(HALF)

        statuses = []
        for client in begun:
            with suppress(OSError), client.getresponse() as response:
                statuses.append(response.status)

    assert statuses.count(200) == UPLOADS
