"""Real ``Federation`` sites, and a coordinator that a test steps by hand and can make cheat."""

import json
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from weakref import WeakSet

import numpy as np
import safetensors.numpy
from support.masks import add_streams
from support.secure_kit import identity_of, make_roster

from gradsharding._shared.documents.evaluation import evaluation_key
from gradsharding._shared.documents.invitation import AccessDocument
from gradsharding._shared.documents.urls import ObjectLocation, Read, UpdateUrls
from gradsharding._shared.secure.phases import Phase, message_key, published_key
from gradsharding._shared.secure.transcript import Transcript
from gradsharding.api.pointer import Model, Pointer, SeriesState, Validation
from gradsharding.client import Federation, Invitation, UrlSet
from gradsharding.formats.metadata.masked import MASKED

POINTER = "latest.json"
BASE = {"frozen": np.full(6, 2, np.float32), "w": np.arange(6, dtype=np.float32)}
STEPS = {"a": 0.125, "b": 0.25, "c": -0.5, "d": 1.0}
MESSAGES = [phase for phase in Phase if phase is not Phase.UPDATE]
_HOUR = timedelta(hours=1)


def trained(name):
    return {**BASE, "w": BASE["w"] + np.float32(STEPS[name])}


def eventually(condition):
    deadline = time.monotonic() + 30
    while not (found := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.005)
    return found


def metadata_of(file):
    return json.loads(file[8 : 8 + int.from_bytes(file[:8], "little")])["__metadata__"]


class Board:
    """A secure series of four members with a threshold of three.

    Each member's URLs lead to its own copies of the pointer and of the published objects, so that
    the coordinator can tell each site something else. With ``store``, sites use credentials.

    Attributes:
        told: What sites have passed to ``tell``.
    """

    def __init__(self, bucket, folder, store=None, root=""):
        self.bucket, self.folder, self.store, self.root = bucket, folder, store, root
        self.roster = make_roster(list(STEPS), weights={"b": 3})
        self.sites, self.uploads, self.told = {}, {}, []
        self._pool, self._shown = ThreadPoolExecutor(8), defaultdict(threading.Event)
        self._started = WeakSet()
        self.model = self.put_model("0", BASE)
        self.config = ("config.json",)
        for name in STEPS:
            (folder / f"{name}.key").write_bytes(identity_of(name).to_pem())
        self.start(1)

    def close(self):
        for site in self.sites.values():
            site.leave_round()
        for event in list(self._shown.values()):
            event.set()
        self._pool.shutdown()
        for site in list(self._started):
            site.close()

    def delay_polls(self, operation, key):
        """Hold a repeated read of an open phase, so that polling does not starve the test."""
        if operation == "http GET" and ".secure/" in key:
            is_repeated, event = key in self._shown, self._shown[key]
            event.wait(0.1 if is_repeated else 0)

    def put_model(self, folder, tensors, config=b"{}", metadata=None):
        key = f"{self.root}{folder}/model.safetensors"
        body = safetensors.numpy.save(tensors, metadata)
        self.bucket.put(key, body)
        self.bucket.put(f"{self.root}{folder}/config.json", config)
        return Model(self.bucket.name, key, self.bucket.stat(key).etag, len(body))

    def start(self, number):
        self.prefix, self.transcript = (
            f"{self.root}{number}/updates/",
            Transcript(self.roster, number),
        )
        self.pointer = Pointer(
            *("s", SeriesState.COLLECTING, number, 9, self.bucket.name, self.prefix, 3, None),
            *(time.time() + 600, "Weights", self.model),
            validation=Validation(has_base=True, checks_model=True, include=("w",)),
            config=self.config,
            evaluation="scores/",
            roster=self.roster,
        )
        self.announce()

    def announce(self, to=STEPS, **changes):
        """Show the pointer, with changes, to these members."""
        now = replace(self.pointer, **changes)
        for name in to:
            if self.store is None:
                self._grant(name, now)
            self.bucket.put(self._seen_by(name, self.root + POINTER), now.to_json())

    def site(self, name, **options):
        """Start or restart a site."""
        secure = {"identity": self.folder / f"{name}.key", "roster": self.roster.fingerprint}
        options = {**secure, "state_dir": self.folder / "state", **options}
        if self.store is None:
            self.sites[name] = Federation(urls=self.invitation(name), **options)
        else:
            self.sites[name] = Federation(self.store, self.root + POINTER, client=name, **options)
        self._started.add(self.sites[name])
        return self.sites[name]

    def wait(self, name):
        site = self.sites.get(name) or self.site(name)
        return site.wait(timeout_seconds=0, poll_seconds=0.02, tell=self.told.append)

    def upload(self, name, update=None, **options):
        """Start a site's upload. Its future is in ``uploads``."""
        update = trained(name) if update is None else update
        self.uploads[name] = self._pool.submit(self.sites[name].upload, update, **options)
        return self.uploads[name]

    def fetch(self, name):
        """Enter the round, and download its model."""
        self.wait(name)
        self.sites[name].download(self.folder / f"{name}.safetensors")

    def join(self, names=STEPS, **options):
        for name in names:
            self.fetch(name)
            self.upload(name, **options)

    def stored(self, phase, name):
        return self.bucket.get(message_key(self.prefix, phase, name))

    def written(self, name):
        """List the phases in which a site has written."""
        return [phase for phase in Phase if self.stored(phase, name) is not None]

    def messages(self, names=STEPS):
        """Wait for these members' messages in the open phase."""
        phase = self.transcript.phase
        found = {name: eventually(lambda n=name: self.stored(phase, n)) for name in names}
        if phase is Phase.UPDATE:
            return {name: metadata_of(file)[MASKED] for name, file in found.items()}
        return found

    def forge(self, messages):
        """Bundle any messages for the open phase, without validating them."""
        texts = {name: json.loads(message)["signed"] for name, message in messages.items()}
        etags = dict.fromkeys(texts if self.transcript.phase is Phase.UPDATE else (), "etag")
        return json.dumps({"messages": texts, "etags": etags}).encode()

    def show(self, phase, published, to=STEPS):
        for name in to:
            key = self._seen_by(name, published_key(self.prefix, phase))
            self.bucket.put(key, published)
            self._shown[key].set()

    def publish(self, names=STEPS, to=STEPS):
        """Close the open phase honestly, with the messages of these members."""
        phase, published = self.transcript.phase, self.forge(self.messages(names))
        self.transcript.add(published)
        self.show(phase, published, to)

    def run(self, names=STEPS, until=None):
        while self.transcript.phase is not until:
            self.publish(names)

    def mean(self):
        """Unmask the survivors' sum, and return the weighted mean of the deltas of ``w``."""
        survivors = self.transcript.survivors
        words = sum(safetensors.numpy.load(self.stored(Phase.UPDATE, n))["w"] for n in survivors)
        add_streams(words, self.transcript.streams(), 0, 0, subtract=True)
        total = words.view(np.int32) * self.roster.range * self.roster.total_weight / 2**30
        return total / sum(map(self.roster.weight_of, survivors))

    def invitation(self, name):
        url = self.bucket.presign_get(f"access/{name}/token.json", None, _HOUR)
        return Invitation(name, "s", url, int(time.time()) + 3600)

    def _seen_by(self, name, key):
        return key if self.store is not None else f"seen/{name}/{key}"

    def _grant(self, name, now):
        bucket, fresh, key = self.bucket, self.invitation(name), now.model.key
        own = [POINTER, *(published_key(now.prefix, phase) for phase in Phase)]
        sources = {one: self._seen_by(name, one) for one in own}
        files = (key.replace("model.safetensors", file) for file in self.config)
        shared = [key, f"{key}.manifest.json", *files]
        sources |= {one: one for one in shared}
        reads = [
            Read(bucket.name, k, bucket.presign_get(v, None, _HOUR)) for k, v in sources.items()
        ]
        keys = [message_key(now.prefix, phase, name) for phase in Phase]
        keys.append(evaluation_key("scores/", name))
        puts = [UpdateUrls(None, bucket.name, k, bucket.presign_put(k, _HOUR), None) for k in keys]
        where = ObjectLocation(bucket.name, POINTER)
        urls = UrlSet(name, fresh.expires, where, None, tuple(reads), tuple(puts))
        document = AccessDocument(fresh, fresh.expires - 600, 3600, urls)
        bucket.put(f"access/{name}/token.json", document.to_json())
