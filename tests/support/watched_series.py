"""A series with members, late updates and evaluation, whose rounds a test runs one at a time."""

import json

import safetensors.numpy
from support.member_series import UPDATES, members
from support.round_kit import tensors
from support.series_kit import POINTER, series

from gradsharding._shared.documents.evaluation import (
    Evaluation,
    ModelEvaluations,
    ModelId,
    evaluation_key,
    evaluation_prefix,
    record_key,
)
from gradsharding.formats.metadata.metrics import METRICS

SITES = ("east", "north", "west")


class WatchedSeries:
    """``file`` describes all ``rounds``. ``run`` runs the series up to a round with the CLI."""

    def __init__(self, bucket, command, folder, rounds=3, **spec):
        self.bucket, self._command, self._folder = bucket, command, folder
        template = {
            "updates": UPDATES | {"deadlineSeconds": 1},
            "aggregation": {"method": "FedAvg"},
        }
        template["output"] = {"bucket": bucket.name, "key": "digits/{round}/model.safetensors"}
        self._spec = {"members": members(SITES), "template": template, **spec}
        self._rounds = rounds
        self.file = self._write("series.yaml", rounds=rounds)
        bucket.put("digits/0.safetensors", safetensors.numpy.save(tensors(0, 400)))

    def _write(self, name, **changes):
        (self._folder / name).write_text(json.dumps(series(**self._spec | changes)))
        return str(self._folder / name)

    def discard(self, *numbers):
        """Edit the file, as a user does. The next ``run`` goes back."""
        self._spec["discardedRounds"] = numbers
        self._write("series.yaml", rounds=self._rounds)

    def upload(self, number, *sites, **metrics):
        marks = {"num_examples": "10", METRICS: json.dumps(metrics or {"loss": 1 / number})}
        if "lateUpdates" in self._spec:
            marks["gradsharding.content"] = "Deltas"
        for site in sites:
            body = safetensors.numpy.save(tensors(number, 400), marks)
            self.bucket.put(f"digits/{number}/updates/{site}.safetensors", body)

    def run(self, last, sites=SITES, evaluates=False):
        """Without ``evaluates``, the runner leaves the evaluations to ``record``."""
        changes = {} if evaluates else {"evaluation": None}
        file = self._write("run.yaml", rounds=last, members=members(sites), **changes)
        status, out, err = self._command("run", file, "--json")
        assert status == 0, err
        return json.loads(out.splitlines()[-1])

    def play(self, *numbers, north_is_absent=False):
        """Run rounds with east and west. North is a member only on request, which costs a second."""
        for number in numbers:
            self.upload(number, "east", "west")
        return self.run(numbers[-1], SITES if north_is_absent else ("east", "west"))

    def model(self, number):
        key = f"digits/{number}/model.safetensors" if number else "digits/0.safetensors"
        return ModelId(key, self.bucket.stat(key).etag)

    def evaluate(self, number, site, **metrics):
        key = evaluation_key(evaluation_prefix(POINTER, number), site)
        self.bucket.put(key, Evaluation(self.model(number), metrics, 10).to_json())

    def record(self, number, metric="accuracy", **values):
        """Store a model's record: frozen with the values of some sites, or open without any."""
        model, frozen = self.model(number), 1.7e9 + number + 0.1234 if values else None
        sites = {site: Evaluation(model, {metric: x}, 10) for site, x in values.items()}
        body = ModelEvaluations(number, model, 1.7e9, SITES, frozen, sites).to_json()
        self.bucket.put(record_key(POINTER, number), body)
