"""A bucket with updates, its round manifests and their expected results."""

import json
import uuid
from contextlib import suppress
from urllib.parse import urlsplit

import numpy as np
import safetensors.numpy
from minio import Minio
from minio.error import S3Error
from support.round_kit import mean

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket

MIB = 1 << 20


class Store:
    """An S3 store, accessed directly. Rounds get ``keys``; ``root_keys`` manage its buckets."""

    def __init__(self, endpoint, keys, region, root_keys=None):
        self.endpoint, self.keys, self.region = endpoint, keys, region
        parts = urlsplit(endpoint)
        self.address = parts.netloc
        secure = parts.scheme == "https"
        self.minio = Minio(parts.netloc, *(root_keys or keys), secure=secure, region=region)

    def federation(self, **options):
        return Federation(self, **options)


class Federation:
    """One temporary bucket. ``via`` is a proxy endpoint for rounds to use instead of the store's."""

    def __init__(self, store, via=None):
        self.store, self.endpoint = store, via or store.endpoint
        self.name = f"gradsharding-e2e-{uuid.uuid4().hex[:10]}"
        try:
            store.minio.make_bucket(self.name)
        except S3Error as error:
            # The client retries a server error, which a starting MinIO can give after it has succeeded.
            if error.code != "BucketAlreadyOwnedByYou":
                raise
        self.bucket = S3Bucket.connect(store.endpoint, self.name, store.region, static(*store.keys))
        self.updates, self._outputs = {}, set()

    def upload(self, clients, mib, seed=0, prefix="updates/"):
        """Upload ``clients`` updates of ``mib`` MiB each, with weights 10, 11, ..."""
        for i in range(clients):
            self.put(f"{prefix}client-{i}.safetensors", tensors(mib, seed + i), 10 + i)

    def put(self, key, values, examples):
        self.bucket.put(
            key, safetensors.numpy.save(values, metadata={"num_examples": str(examples)})
        )
        self.updates[key] = values, examples

    def manifest(self, name, output="model.safetensors", **changes):
        """Build a round. A keyword such as ``updates_minCount`` sets spec.updates.minCount."""
        clients = len(self.updates)
        self._outputs.add(output)
        spec = {
            "store": {"endpoint": self.endpoint, "region": self.store.region, "credentialsSecretName": "store-credentials"},
            "updates": {
                "bucket": self.name, "prefix": "updates/", "minCount": clients, "maxCount": clients, "deadlineSeconds": 600,
            },
            "aggregation": {},
            "output": {"bucket": self.name, "key": output},
            "function": {"memoryMiB": 128, "shards": 4, "maxConcurrency": 4, "timeoutSeconds": 120},
        }  # fmt: skip
        for path, value in changes.items():
            section, _, field = path.partition("_")
            if field:
                spec[section][field] = value
            else:
                spec[section] = value
        head = {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationRound",
            "metadata": {"name": name},
        }
        return head | {"spec": spec}

    def expected(self, method=mean, without=()):
        """Return the data section of the reference result for ``method``."""
        rows = [self.updates[key] for key in sorted(self.updates) if key not in without]
        return data_section(safetensors.numpy.save(method(rows)))

    def result(self, output="model.safetensors"):
        """The data section of the output."""
        response = self.store.minio.get_object(self.name, output)
        try:
            return data_section(response.read())
        finally:
            response.close()
            response.release_conn()

    def document(self, output="model.safetensors"):
        """Return the output's manifest."""
        return json.loads(self.bucket.get(f"{output}.manifest.json"))

    def keys(self):
        """List all keys except updates."""
        return [info.key for info in self.bucket.list("") if not info.key.startswith("updates/")]

    def is_clean(self, output="model.safetensors"):
        """Whether the output has no round store and no incomplete upload."""
        return not self.leftovers(output)

    def leftovers(self, output="model.safetensors"):
        scratch = [info.key for info in self.bucket.list(f"{output}.round/")]
        return scratch + [f"upload {upload}" for upload in self.bucket.list_uploads(output)]

    def remove(self):
        for output in self._outputs:
            for upload in self.bucket.list_uploads(output):
                self.bucket.abort_upload(output, upload)
        self.bucket.delete([info.key for info in self.bucket.list("")])
        with suppress(S3Error):  # the round of a failed test may still write
            self.store.minio.remove_bucket(self.name)


def tensors(mib, seed):
    """Generate tensors totaling ``mib`` MiB, named so that they keep their order in the output."""
    random = np.random.default_rng(seed)
    rows = mib * MIB // 4 // 1024
    values = random.standard_normal((rows, 1024), dtype=np.float32)
    return {
        "body.0.weight": values[: rows // 2],
        "body.1.weight": values[rows // 2 : rows - 1],
        "head.bias": values[rows - 1],
    }


def data_section(body):
    """A safetensors file without its header."""
    return body[8 + int.from_bytes(body[:8], "little") :]
