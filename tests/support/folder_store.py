"""A trial's folder store without a trial."""

from types import SimpleNamespace

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.wire.connections import Connections
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.folder_store import open_folder_store
from gradsharding._tools.trials.job import BUCKET


def opened_folder(path, endpoint=None):
    """Open the store in a trial's folder, which is created on first use."""
    folder = TrialFolder(path)
    return open_folder_store(folder, endpoint, is_new=not folder.store.exists())


def bucket_of(store):
    return S3Bucket.connect(store.endpoint, BUCKET, "us-east-1", static("any", "any"))


class FolderWeb:
    """Sends presigned URLs to a folder, with the interface of urllib3."""

    def request(self, method, url, body=None, headers=()):
        response = Connections(None).send(method, url, dict(headers), body, 1 << 20, (1, 1))
        return SimpleNamespace(status=response.status, headers=response.headers, data=response.body)
