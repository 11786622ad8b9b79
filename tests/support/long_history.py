"""Fill a memory store with what a series leaves behind after many rounds, without running them.

Documents are rendered when they are read, so a round costs only its keys.
"""

import hashlib
import json
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from types import MappingProxyType

import numpy as np
import safetensors.numpy
from support.memory_content import md5

from gradsharding._coordinator.series.housekeeping.retention import MARKER_SUFFIX
from gradsharding._coordinator.series.records import RoundRecord, immutable_fields, settings_of
from gradsharding._shared.documents.evaluation import (
    Evaluation,
    ModelEvaluations,
    ModelId,
    record_key,
)
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX, SERIES_SUFFIX
from gradsharding._shared.documents.site_values import SITES_SUFFIX, site_values_json
from gradsharding.formats.metadata.metrics import METRICS

TENSORS = {"bias": np.full(8, 10, np.float32)}
EXAMPLES = 10
ROUND_SECONDS = 600
SLACK_BYTES = 32
"""How much longer than the last round's a document may be, for each loss that it holds."""


def falling_loss(number):
    """Every model is better than the one before it."""
    return 1 / (number + 1)


def write_history(bucket, series, rounds, loss=falling_loss, test_size=None):
    """Store the initial model and the successful rounds 1 to ``rounds``, but no pointer.

    Every member reports ``loss(n)`` for the model of round n, and evaluates it if the series asks
    for that. Retention has caught up, and has kept the model with the lowest loss. The series must
    use FedAvg and one bucket. No updates are stored, so the rounds cannot be verified.
    With ``test_size(n)``, the evaluations vary in size, and retention has deleted no model yet.
    """
    history = _History(series, rounds, loss, bucket.store.now(), test_size)
    objects = bucket.store.content(bucket.name).objects

    def add(numbers, key_of, render, losses=1):
        size = len(render(rounds)) + losses * SLACK_BYTES
        for number in numbers:
            objects[key_of(number)] = _Rendered(render, number, size)

    numbers = range(1, rounds + 1)
    is_pruned = bool(series.retention and series.retention.rounds) and test_size is None
    first_kept = max(1, rounds - series.retention.rounds + 1) if is_pruned else 1
    add(numbers, lambda number: series.output_key(number) + MANIFEST_SUFFIX, history.manifest)
    add(numbers, lambda number: series.output_key(number) + SERIES_SUFFIX, history.record)
    add(numbers, history.owner_key, history.owner)
    pruned = range(1, first_kept)
    add(pruned, lambda number: series.output_key(number) + MARKER_SUFFIX, history.marker)
    if series.evaluation is not None:
        key_of = partial(record_key, series.pointer.key)
        add(range(rounds), key_of, history.scores, losses=len(series.members))
    for number in {0, history.best, *range(first_kept, rounds + 1)}:
        body = _model(number)
        bucket.store.write(bucket.name, history.model_id(number).key, body, md5(body), {})


def add_round(bucket, series, number, losses):
    """Store the records of one more successful round, with each member's own loss."""
    history = _History(series, number, falling_loss, bucket.store.now(), None)
    key = series.output_key(number)
    bucket.put(key + MANIFEST_SUFFIX, history.manifest(number).encode())
    bucket.put(key + SERIES_SUFFIX, history.record(number).encode())
    bucket.put(key + SITES_SUFFIX, site_values_json(md5(_model(number)), {"loss": losses}))


def update_body(loss):
    """Return an update that fits the generated models."""
    marks = {"num_examples": str(EXAMPLES), METRICS: json.dumps({"loss": loss})}
    return safetensors.numpy.save(TENSORS, marks)


def _model(number):
    return safetensors.numpy.save(TENSORS, {"round": str(number)})


class _Rendered:
    """A stored JSON document. It is padded to a known size, so that a listing renders nothing."""

    __slots__ = ("_number", "_render", "size")
    last_modified = datetime(2020, 1, 1, tzinfo=UTC)
    version_id = None
    metadata = MappingProxyType({})

    def __init__(self, render, number, size):
        self._render = render
        self._number = number
        self.size = size

    @property
    def etag(self):
        return f"{self._number:032x}"

    @property
    def body(self):
        body = self._render(self._number).encode()
        assert len(body) <= self.size
        return body.ljust(self.size)


class _History:
    """Renders each kind of document for a round's number."""

    def __init__(self, series, rounds, loss, now, test_size):
        self._test_size = test_size or (lambda _number: EXAMPLES)
        self._series = series
        self._loss = loss
        self._began = int(now) - (rounds + 1) * ROUND_SECONDS
        self._members = [member.name for member in series.members or ()]
        self._clients = self._members or ["a", "b"]
        self._immutable = immutable_fields(series)
        self.best = 0
        self._former_bests = set()
        for number in range(1, rounds):
            if series.best is not None and loss(number) < loss(self.best):
                self._former_bests.add(number)
                self.best = number

    def model_id(self, number):
        key = self._series.output_key(number) if number else self._series.initial_model
        return ModelId(key, md5(_model(number)))

    def manifest(self, number):
        spec = self._spec(number)
        digest = spec.digest()
        model = _model(number)
        stored = {"bytes": len(model), "etag": md5(model)}
        update = {"etag": md5(b"%d" % number), "version_id": None, "weight": EXAMPLES}
        keys = [f"{spec.updates.prefix}{name}.safetensors" for name in self._clients]
        mean = {"count": len(keys), "mean": self._loss(number - 1), "weight": EXAMPLES * len(keys)}
        document = {
            "version": 1,
            "outcome": "Succeeded",
            "round": digest[:16],
            "spec_digest": digest,
            "reduce_started": self._committed(number) - 1,
            "committed": self._committed(number),
            "method": {"name": "FedAvg", "parameters": {}},
            "output": {"key": spec.output.key, **stored},
            "parts": [{"number": 1, "sha256": hashlib.sha256(model).hexdigest(), **stored}],
            "participants": [{"key": key, **update} for key in keys],
            "metrics": {"loss": mean},
            "attempts": [],
            "excluded": [],
            "rejected": [],
            "surplus": [],
        }
        if self._members:
            document |= {"members": self._members, "absent": []}
        return json.dumps(document)

    def record(self, number):
        spec = self._spec(number)
        record = RoundRecord(
            series=self._series.name,
            digest=spec.digest(),
            immutable=self._immutable,
            continues=self._series.continued_round is not None,
            before=number - 1 or None,
            skipped=[],
            initial_etag=self.model_id(0).etag,
            settings=settings_of(spec),
        )
        return json.dumps({"version": 1, **asdict(record)})

    def owner_key(self, number):
        _, prefix = self._series.updates_location(number)
        return f"{prefix.removesuffix('/')}.owner{SERIES_SUFFIX}"

    def owner(self, number):
        bucket, _ = self._series.updates_location(number)
        return json.dumps({"version": 1, "output": f"{bucket}/{self._series.output_key(number)}"})

    def marker(self, number):
        marker = {"committed": self._committed(number), "was_best": number in self._former_bests}
        return json.dumps({"version": 1, **marker})

    def scores(self, number):
        model = self.model_id(number)
        evaluation = Evaluation(model, {"loss": self._loss(number)}, self._test_size(number))
        sites = dict.fromkeys(self._members, evaluation)
        opened = self._committed(number)
        record = ModelEvaluations(number, model, opened, tuple(sites), opened + 1, sites)
        return record.to_json().decode()

    def _spec(self, number):
        return self._series.round(number, number - 1 or None)

    def _committed(self, number):
        return float(self._began + number * ROUND_SECONDS)
