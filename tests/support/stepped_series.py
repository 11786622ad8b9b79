"""A compressed series of real rounds in a memory store, which a test advances step by step."""

import json
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import numpy as np
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.pointers import write_pointer
from support.round_kit import Clock, make_round, manifest, run

from gradsharding._shared.documents.urls import ConfigUrl, ObjectLocation, Read, UpdateUrls
from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import parse_series
from gradsharding.client import Federation, UrlSet, load

POINTER, CONFIG, ROUNDS, SHAPE = "latest.json", "config.json", 12, (128, 256)
HOUR = timedelta(hours=1)


def noise(seed, scale=0.01):
    return np.random.default_rng(seed).standard_normal(SHAPE, np.float32) * np.float32(scale)


def model_key(number):
    return f"{number}/model.safetensors"


def update_key(number, client="a"):
    return f"{number}/updates/{client}.safetensors"


def initial_tensors(seed=0):
    return {"w": noise(seed, 1), "b": np.ones(4, np.float32), "steps": np.array([7])}


class SteppedSeries:
    """The server's side. Client ``a`` is the test's; ``close`` uploads the other updates.

    Attributes:
        round: The round that is collecting.
        before: The last round that succeeded, or None.
        requests: The keys that clients have read by URL since ``reads`` was last called.
        messages: What the clients of ``train`` were told.
    """

    def __init__(self, bucket, folder, seed=0, updates=(), compression="Int4", **aggregation):
        self.bucket, self.folder, self.state = bucket, folder, folder / "state"
        self.model = folder / "model.safetensors"
        template = manifest(aggregation=aggregation, function_shards=1)["spec"]
        template["updates"] |= {"prefix": "{round}/updates/", "minCount": 1, **dict(updates)}
        template["output"] |= {"key": model_key("{round}"), "configFrom": "0/"}
        spec = {
            "rounds": ROUNDS,
            "compression": compression,
            "template": template,
            "initialModel": {"key": model_key(0)},
            "pointer": {"bucket": bucket.name, "key": POINTER},
        }
        self.resource = manifest() | {"kind": "AggregationSeries", "spec": spec}
        self.spec = parse_series(self.resource)
        bucket.put(model_key(0), safetensors.numpy.save(initial_tensors(seed)))
        bucket.put(f"0/{CONFIG}", b'{"vocabulary": "large"}')
        self.round, self.before, self.requests, self.messages = 1, None, [], []
        self._seed, self._attempts = seed, 0
        self._restart_round = None
        bucket.store.before = lambda op, key: op == "http GET" and self.requests.append(key)
        self.publish()

    def publish(self, state=SeriesState.COLLECTING, **changes):
        self._attempts += 1
        self.bucket.delete([POINTER])
        is_open = state is SeriesState.COLLECTING
        collecting = self.spec.round(self.round, self.before) if is_open else None
        stored = write_pointer(
            self.bucket,
            self.spec,
            state,
            self.round,
            self.before,
            float(self._attempts),
            collecting,
        )
        changes = {"restart_round": self._restart_round, "instance": "stepped"} | changes
        self.bucket.put(POINTER, replace(stored, **changes).to_json())

    def aggregate(self, others=1):
        """Run the round with ``others`` small updates of other clients, and return its manifest."""
        for other in range(others):
            delta = initial_tensors() | {"b": np.zeros(4, np.float32)}
            delta["w"] = noise([self._seed, self.round, other], 0.001)
            marks = {"num_examples": "1", "gradsharding.content": "Deltas"}
            body = safetensors.numpy.save(delta, marks)
            self.bucket.put(update_key(self.round, f"other-{other}"), body)
        spec, clock = self.spec.round(self.round, self.before), Clock()
        round_ = make_round(
            self.bucket, f"uid-{self._seed}-{self.round}", clock, spec=spec, started=clock.now - 61
        )
        outcome = run(round_, InlinePlatform(self.bucket.origin))
        body = self.bucket.get(f"{model_key(self.round)}.manifest.json")
        assert body is not None, outcome
        return json.loads(body)

    def advance(self):
        self.before, self.round = self.round, self.round + 1
        self.publish()

    def go_back(self, before):
        """Abandon the round, and open the next one with the model of an earlier round."""
        self.before = before
        self.round += 1
        self._restart_round = self.round
        self.publish()

    def close(self, others=1):
        """Aggregate the round and open the next one. Returns the manifest."""
        document = self.aggregate(others)
        self.advance()
        return document

    def finish(self):
        self.aggregate()
        self.before = self.round
        self.publish(SeriesState.FINISHED)

    def urls(self, readable=lambda _key: True, client="a"):
        bucket, name, numbers = self.bucket, self.bucket.name, range(1, ROUNDS + 1)
        suffixes = ("", ".manifest.json", ".patch")
        keys = [POINTER, model_key(0), f"{model_key(0)}.manifest.json"]
        keys += [model_key(number) + suffix for number in numbers for suffix in suffixes]
        keys += [update_key(number, client) for number in numbers]
        reads = tuple(
            Read(name, key, bucket.presign_get(key, None, HOUR)) for key in filter(readable, keys)
        )
        updates = tuple(
            UpdateUrls(number, name, key, bucket.presign_put(key, HOUR), None)
            for number in numbers
            for key in [update_key(number, client)]
        )
        config = (ConfigUrl(CONFIG, bucket.presign_get(f"0/{CONFIG}", None, HOUR)),)
        return UrlSet(client, 1 << 40, ObjectLocation(name, POINTER), None, reads, updates, config)

    def client(self, readable=lambda _key: True):
        return Federation(urls=self.urls(readable), state_dir=self.state)

    def download(self, client, **options):
        """Wait for the round, download its model, and check that it is the stored one."""
        now = client.wait(timeout_seconds=0, tell=self.messages.append)
        done = client.download(self.model, tell=self.messages.append, **options)
        assert self.model.read_bytes() == self.bucket.get(now.model.key)
        return done

    def train(self, client, step, **options):
        """Add ``step`` to the model and upload it. Returns the true and the decoded delta."""
        self.download(client)
        tensors = load(self.model)
        trained = tensors["w"] + np.float32(step)
        client.upload({**tensors, "w": trained}, num_examples=1, **options)
        delta, sent = trained.astype(np.float64) - tensors["w"], self.decoded()
        return SimpleNamespace(delta=delta, sent=sent, error=delta - sent)

    def decoded(self):
        """Decode the int4 tensor of this round's update."""
        blocks = safetensors.numpy.load(self.bucket.get(update_key(self.round)))["w"]
        blocks = blocks.reshape(-1, 132)
        nibbles = np.stack([blocks[:, 4:] & 15, blocks[:, 4:] >> 4], axis=2).reshape(-1, 256)
        codes = (nibbles.astype(np.float64) + 8) % 16 - 8
        return (codes * blocks[:, :4].copy().view("<f4")).reshape(SHAPE)

    def reads(self):
        keys, self.requests[:] = list(self.requests), []
        return keys

    def state_files(self):
        return {path.name: path for path in self.state.rglob("*") if path.is_file()}
