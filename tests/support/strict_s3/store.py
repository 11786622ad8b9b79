"""An embedded store behind the strict front."""

from support.strict_s3.front import StrictS3

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket


class StrictStore(StrictS3):
    """A front that tests can use in place of the EmbeddedStore behind it."""

    def __init__(self, store, profile):
        super().__init__(store.endpoint, profile, secret_key=store.secret_key)
        self.access_key, self.secret_key = store.access_key, store.secret_key
        self.region, self.remove_bucket = store.region, store.remove_bucket
        self._store = store

    def bucket(self, name):
        """Return a bucket whose requests pass through the front."""
        credentials = static(self.access_key, self.secret_key)
        return S3Bucket.connect(self.endpoint, name, self.region, credentials)

    def create_bucket(self, name):
        """Create a bucket unless it exists, and return it."""
        self._store.create_bucket(name)
        return self.bucket(name)
