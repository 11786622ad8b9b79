"""Run rounds through the public API, against a real S3 server and with real reducers."""

from itertools import count

from gradsharding import sdk
from gradsharding.client import Store, download, upload
from gradsharding_reducer.methods import DEFAULT, METHODS


class Server:
    """A bucket, and the rounds that run in it."""

    def __init__(self, endpoint, bucket, downloads):
        self.store = Store.from_environment(endpoint, bucket.name)
        self._endpoint, self._bucket, self._downloads = endpoint, bucket, downloads
        self._numbers = count(1)

    def upload(self, update, key, **options):
        return upload(update, self.store, key, **options)

    def copy(self, folder, prefix):
        """Copy a folder as ``aws s3 cp --recursive`` does."""
        for file in folder.rglob("*"):
            if file.is_file():
                self._bucket.put(prefix + file.relative_to(folder).as_posix(), file.read_bytes())

    def resource(
        self, prefix, clients, *, aggregation=(), updates=(), file="model.safetensors", **output
    ):
        """Build a round that needs ``clients`` updates and has an output folder of its own."""
        bucket, name = self._bucket.name, f"round-{next(self._numbers)}"
        aggregation = dict(aggregation)
        if METHODS[aggregation.get("method", DEFAULT)].vectors:
            output["statePrefix"] = f"{name}/state/"
        return {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationRound",
            "metadata": {"name": name},
            "spec": {
                "store": {"endpoint": self._endpoint},
                "updates": {
                    "bucket": bucket,
                    "prefix": prefix,
                    "minCount": clients,
                    **dict(updates),
                },
                "aggregation": aggregation,
                "output": {"bucket": bucket, "key": f"{name}/{file}", **output},
            },
        }

    def aggregate(self, prefix, clients, **settings):
        """Run and verify a round. Return its result and the folder that it was downloaded to."""
        resource = self.resource(prefix, clients, **settings)
        result = sdk.run_round(resource, wait=False)
        verified = sdk.verify_round(resource)
        assert verified.succeeded, verified.message
        folder = self._downloads / resource["metadata"]["name"]
        download(self.store, result.key, f"{folder}/")
        return result, folder


def warning_codes(result):
    return {warning.code for warning in result.warnings}
