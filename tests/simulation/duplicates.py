"""Give shards a second invocation that loses, and check that every manifest describes its outputs.

A loser uploads the same bytes as the winner, so only its record can change anything. That arrives
before any later request, even after the round's cleanup.
"""

import hashlib
import json
import threading
from dataclasses import dataclass, replace

from simulation.features import BUCKET
from simulation.scheduler import require
from support.lost_records import finished, out_of_time, record_body
from support.memory_content import md5

from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning

MIN_PART = 8
LOSERS = (finished, out_of_time, out_of_time)


@dataclass
class Loser:
    """It writes its record just before the ``countdown``-th request that starts with ``awaited``."""

    url: str
    body: bytes
    awaited: str
    countdown: int


class Duplicates:
    def __init__(self, world):
        self._world = world
        self._random = None
        self._losers = []
        self._thread = threading.current_thread()
        self.tuning = DEFAULT

    def start(self, random):
        """Duplicate shards from now on. They get several parts, so that a loser can stop halfway."""
        store = self._world.store
        self._random = random
        part_bytes = 8192 if "compression" in self._world.spec else 16
        self.tuning = Tuning(min_part=MIN_PART, sizing=Sizing(part_bytes, 1 << 20, 1))
        store.min_part = MIN_PART
        store.before = self._chained(store.before, self._before_request)
        store.after = self._chained(self._check_manifest, store.after)

    def stop(self):
        self._random = None
        self._losers = []

    def follow(self, task, result):
        """Sometimes leave a loser behind an invocation that has finished its shard."""
        random = self._random
        if random is None or random.random() < 0.2:
            return
        record = random.choice(LOSERS)(replace(result, started=result.started - 1))
        outputs = len(task.outputs)
        moments = [
            ("", random.randint(1, 20 * outputs)),
            ("", random.randint(1, 300)),
            ("complete_upload", random.randint(1, outputs)),
            ("complete_upload", outputs),
        ]
        self._losers.append(Loser(task.record_url, record_body(record), *random.choice(moments)))

    def _chained(self, first, second):
        def hook(operation, key):
            if threading.current_thread() is self._thread:
                first(operation, key)
                second(operation, key)

        return hook

    def _before_request(self, operation, _key):
        for loser in list(self._losers):
            if operation.startswith(loser.awaited):
                loser.countdown -= 1
            if loser.countdown == 0:
                self._losers.remove(loser)
                self._write(loser)

    def _write(self, loser):
        world = self._world
        scheduler = world.scheduler
        claims = world.store.claims(loser.url)
        if claims is None:  # the URL has expired
            return
        scheduler.count("loser wrote its record")
        scheduler.disturb()
        world.store.write(BUCKET, claims["key"], loser.body, md5(loser.body), {})
        # A runner that lives on may never read the record again.
        process = scheduler.process
        is_runner = process is not None and process.name in world.runners
        if is_runner and loser.awaited and self._random.random() < 0.7:
            scheduler.count("crash")
            scheduler.crash(process)

    def _check_manifest(self, operation, key):
        if operation != "put" or not key.endswith(".manifest.json"):
            return
        objects = self._world.ledger.objects
        manifest = json.loads(objects[key].body)
        model = manifest["output"] | {"parts": manifest["parts"]}
        for row in filter(None, [model, manifest.get("patch"), *manifest.get("state", ())]):
            stored = objects.get(row["key"])
            if stored is not None and stored.etag == row["etag"]:
                _check_parts(row["key"], stored.body, row["parts"])


def _check_parts(key, body, parts):
    start = 0
    for part in parts:
        end = start + part["bytes"]
        sha256 = hashlib.sha256(body[start:end]).hexdigest()
        require(part["sha256"] == sha256, f"the manifest has a wrong checksum of {key}")
        start = end
    require(start == len(body), f"the manifest lists {start} of the {len(body)} bytes of {key}")
