"""A client that uploads one file through a strict S3 front, and ways to disturb it."""

import uuid
from dataclasses import replace
from datetime import timedelta

import numpy as np
import safetensors.numpy
from support.strict_s3 import Profile

from gradsharding._shared.transfer_sizes import MAX_PUT_BYTES
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import UrlAccess, upload


class Client:
    """One client with one key behind a strict front. ``stored`` bypasses the front."""

    def __init__(self, front, store, bucket, directory, *, urls, part_bytes, up_to=32 << 20):
        prefix = f"{uuid.uuid4().hex}/"
        self.front, self.bucket, self.access = front, bucket, store
        self.key, self.file = f"{prefix}a.safetensors", directory / "a.safetensors"
        self.part_bytes = part_bytes
        if urls:
            plan = UrlRequest([(None, store.bucket, prefix)], [], up_to=up_to)
            issued = Issuer(store, timedelta(hours=1)).issue("a", plan)
            (update,) = issued.updates
            if up_to < MAX_PUT_BYTES:  # short parts keep the tests quick
                multipart = replace(update.multipart, part_bytes=part_bytes)
                update = replace(update, multipart=multipart)
            self.access = UrlAccess(
                replace(issued, updates=(update,)), store.bucket, retry_policy=store.retry_policy
            )
        front.reset()

    def write(self, size):
        values = np.random.default_rng(1).integers(0, 256, size, np.uint8)
        safetensors.numpy.save_file({"w": values}, self.file, metadata={"num_examples": "7"})

    def flip(self, offset):
        body = bytearray(self.file.read_bytes())
        body[offset] ^= 1
        self.file.write_bytes(body)

    def upload(self, **options):
        return upload(
            self.file, self.access, self.key, part_bytes=self.part_bytes, parallel=1, **options
        )

    def stored(self):
        return self.bucket.get(self.key)

    def is_intact(self):
        return self.stored() == self.file.read_bytes()

    def requests(self, operation):
        return [one for one in self.front.requests if one.operation == operation]


class Interrupted(Exception):
    pass


def interrupt(*_):
    raise Interrupted


def is_a(operation):
    return lambda request: request.operation == operation


def abort_uploads(bucket, key):
    for left in bucket.list_uploads(key):
        bucket.abort_upload(key, left)


def with_rule(profile, rule):
    return Profile("custom", lambda: [rule, *profile.rules()])


def damage_first_put(then=lambda request: None):
    """Build a rule that damages the first PUT, and calls ``then`` once that is stored."""
    pending = [True]

    def rule(request, forward):
        if request.operation != "PutObject" or not pending:
            return forward(request)
        pending.clear()
        response = forward(replace(request, body=request.body[:-1] + bytes([request.body[-1] ^ 1])))
        then(request)
        return response

    return rule
