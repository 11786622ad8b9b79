"""A stepped series whose member ``a`` has an invitation, with access documents written by hand."""

import json
import time
from dataclasses import replace
from datetime import timedelta
from weakref import WeakSet

from support.stepped_series import CONFIG, POINTER, SteppedSeries, model_key, update_key

from gradsharding._shared.documents.invitation import AccessDocument, Revocation
from gradsharding._shared.documents.urls import ObjectLocation, Read, UpdateUrls
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.client import Federation, Invitation, UrlSet

LIFETIME = 1000


class InvitedSeries(SteppedSeries):
    """URLs expire only when a test lets time pass, but a site rereads its document at once.

    Attributes:
        file: The invitation.
        multipart: The multipart upload that documents offer, or None.
        receipts: What documents say about the member's stored updates.
        is_certain: What documents say about the expiry of their URLs.
        skew: The coordinator's clock minus the store's.
    """

    def __init__(self, bucket, folder):
        self.file, self.token, self.skew, self._passed = folder / "a.json", "first", 0, 0
        self._clients = WeakSet()  # a test simulates a site's exit by dropping its client
        self.multipart = None
        self.receipts = ()
        self.is_certain = True
        bucket.store.now = lambda: time.time() + self._passed
        super().__init__(bucket, folder)
        self.invite()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for client in list(self._clients):
            client.close()

    @property
    def document_key(self):
        return f"{POINTER}.access/a/{self.token}.json"

    def pass_time(self, lifetimes):
        self._passed += lifetimes * LIFETIME

    def invitation(self):
        expires = int(self.bucket.store.now() + self.skew + LIFETIME)
        return Invitation("a", "s", self._read(self.document_key).url, expires)

    def invite(self):
        self.renew()
        self.file.with_suffix(".new").write_text(json.dumps(self.invitation().to_document()))
        self.file.with_suffix(".new").replace(self.file)

    def renew(self, is_open=True, **changes):
        """Write the document for the current round, and return its invitation."""
        name, latest, key = self.bucket.name, self.before or 0, update_key(self.round)
        keys = [POINTER, model_key(latest), f"{latest}/{CONFIG}"]
        for number in range(1, latest + 1):
            keys += [f"{model_key(number)}.manifest.json", f"{model_key(number)}.patch"]
        put = self.bucket.presign_put(key, timedelta(seconds=LIFETIME))
        updates = (UpdateUrls(self.round, name, key, put, self.multipart),) if is_open else ()
        fresh, reads = replace(self.invitation(), **changes), tuple(map(self._read, keys))
        urls = UrlSet("a", fresh.expires, ObjectLocation(name, POINTER), None, reads, updates)
        document = AccessDocument(
            fresh, fresh.expires, 1, urls, receipts=self.receipts, is_certain=self.is_certain
        )
        self.bucket.put(self.document_key, document.to_json())
        return fresh

    def revoke(self, cause="removed"):
        self.bucket.put(self.document_key, Revocation("a", cause).to_json())

    def publish(self, state=SeriesState.COLLECTING, **changes):
        self.renew(state is SeriesState.COLLECTING)
        super().publish(state, **changes)

    def decompress(self):
        """Announce the current round as one of an uncompressed series."""
        pointer = Pointer.from_json(self.bucket.get(POINTER), POINTER)
        self.bucket.put(POINTER, replace(pointer, compression=None).to_json())

    def client(self):
        client = Federation(urls=self.file, state_dir=self.state)
        self._clients.add(client)
        return client

    def stored_url(self):
        return json.loads(self.file.read_text())["url"]

    def _read(self, key):
        url = self.bucket.presign_get(key, None, timedelta(seconds=LIFETIME))
        return Read(self.bucket.name, key, url)
