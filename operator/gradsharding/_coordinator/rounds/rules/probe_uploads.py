"""Write to a bucket without leaving anything behind, for ``write_probe.py``."""

from collections.abc import Callable
from contextlib import suppress

from gradsharding._shared.store import Bucket
from gradsharding._shared.store.logs import preflight_log
from gradsharding.errors import StoreError, StoreRefused

_DENIED_CODES = ("AccessDenied", "HTTP403")

_Identity = tuple[str, str, str]
"""An origin, a bucket and an access key."""

_denied_aborts: dict[_Identity, tuple[str, str]] = {}
"""The key and ID of the upload that each identity could not abort, and so stopped probing. It
outlasts a round, or each round of a series would leave another upload behind."""

_warned: set[_Identity] = set()


class ProbeUploads:
    """The multipart uploads of one key, each of which gets one part and is then aborted."""

    def __init__(self, bucket: Bucket, key: str, monotonic: Callable[[], float]) -> None:
        self._bucket = bucket
        self._key = key
        self._monotonic = monotonic
        self._may_have_leftovers = True  # an earlier process may have died during a probe

    @property
    def _may_abort(self) -> bool:
        """False once the store has denied an abort. ``write`` then does nothing."""
        return self._identity() not in _denied_aborts

    def abort_earlier(self) -> None:
        """Try to abort the uploads that earlier probes have left."""
        self._retry_denied_abort()
        self._abort_leftovers()

    def write(self, size: int) -> float:
        """Write and discard a part, and return the seconds that the part took."""
        if not self._may_abort:
            return 0.0
        upload = self._bucket.create_upload(self._key)
        try:
            begun = self._monotonic()
            self._bucket.put_part(self._key, upload, 1, bytes(size))
            return self._monotonic() - begun
        finally:
            self._abort(upload)

    def _identity(self) -> _Identity:
        bucket = self._bucket
        return bucket.origin, bucket.name, bucket.signing_credentials().access_key

    def _retry_denied_abort(self) -> None:
        """Resume the probes if the denial has passed, as after a gateway's fault or a new policy."""
        identity = self._identity()
        if (denied := _denied_aborts.get(identity)) is None:
            return
        key, upload = denied
        with suppress(StoreError):
            self._bucket.abort_upload(key, upload)
            _denied_aborts.pop(identity, None)

    def _abort_leftovers(self) -> None:
        if not self._may_have_leftovers or not self._may_abort:
            return
        self._may_have_leftovers = False
        with suppress(StoreError):
            for upload in self._bucket.list_uploads(self._key):
                self._abort(upload)

    def _abort(self, upload: str) -> None:
        try:
            self._bucket.abort_upload(self._key, upload)
        except StoreError as error:
            self._may_have_leftovers = True
            if isinstance(error, StoreRefused) and error.code in _DENIED_CODES:
                self._stop_probing(upload, error)

    def _stop_probing(self, upload: str, error: StoreRefused) -> None:
        identity = self._identity()
        _denied_aborts.setdefault(identity, (self._key, upload))
        if identity not in _warned:
            _warned.add(identity)
            preflight_log.warning(
                "rounds no longer test whether the store is full, because each test would leave an "
                "unfinished upload. The tests resume once you grant s3:AbortMultipartUpload. %s",
                error,
            )
