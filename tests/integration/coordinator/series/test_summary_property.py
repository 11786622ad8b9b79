"""A runner that resumes from any stored summary ends where one that replays the history does."""

import json
import random
from dataclasses import replace

import pytest
from support.access_world import POINTER, series
from support.memory_store import MemoryStore
from support.stepped_series import model_key, update_key

from gradsharding._coordinator.series.history_limits import HistoryLimits
from gradsharding._coordinator.series.housekeeping.maintenance import Maintenance
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.ranking.ranker import Ranker
from gradsharding._coordinator.series.summary import summary_key
from gradsharding._shared.documents.evaluation import (
    Evaluation,
    ModelEvaluations,
    ModelId,
    record_key,
)

SITES = ("a", "b", "c", "d")
SMALL_LIMITS = HistoryLimits(min_rounds=1, first_piece=2, piece=5, prune_batch=3, max_groups=4)


def put(bucket, key):
    bucket.put(key, key.encode())
    return {"key": key, "etag": bucket.stat(key).etag}


def commit(bucket, number, before, scores):
    """Store a round, and the evaluations of its base. ``scores`` has each site's loss and weight."""
    weight = sum(examples for _, examples in scores.values())
    mean = sum(loss * examples for loss, examples in scores.values()) / weight
    manifest = {
        "outcome": "Succeeded",
        "committed": 1000 + number,
        "participants": [put(bucket, update_key(number, name)) for name in scores],
        "output": put(bucket, model_key(number)),
        "parts": [{"bytes": 1, "sha256": "0" * 64}],
        "metrics": {"loss": {"mean": mean, "count": len(scores), "weight": weight}},
    }
    bucket.put(f"{model_key(number)}.manifest.json", json.dumps(manifest).encode())
    model = ModelId(model_key(before), bucket.stat(model_key(before)).etag)
    sites = {
        name: Evaluation(model, {"loss": loss}, examples)
        for name, (loss, examples) in scores.items()
    }
    record = ModelEvaluations(before, model, 1.0, SITES, 2.0, sites)
    bucket.put(record_key(POINTER, before), record.to_json())


def restart(spec, bucket, last):
    """Return the results of a new runner, and the summaries that it wrote on the way."""
    ranker = Ranker(spec, bucket, bucket, SMALL_LIMITS)
    runner = Maintenance(spec, bucket, bucket, bucket, ranker, SMALL_LIMITS)
    written = []
    for _ in range(100):
        summary = runner.after(SeriesProgress(last + 1, last, last, ()))
        written.append(bucket.get(summary_key(spec)))
        if not runner.has_housekeeping:
            files = {info.key for info in bucket.list("") if info.key.endswith(".safetensors")}
            return (summary, ranker.state(), files), written
    pytest.fail("housekeeping does not end")


@pytest.mark.parametrize("seed", range(24))
def test_resuming_equals_replaying(seed):
    chance = random.Random(seed)
    features = {"evaluation": {}} if seed % 2 else {}
    if seed % 3:
        features["retention"] = {"rounds": chance.choice([2, 8])}
    spec = series(SITES, rounds=99, best={"metric": "loss", "mode": "Min"}, **features)
    key = summary_key(spec)
    with MemoryStore() as first, MemoryStore() as second:
        resumed = first.bucket("federation")
        replayed = second.bucket("federation")
        buckets = (resumed, replayed)
        for bucket in buckets:
            put(bucket, model_key(0))
        summaries = [b"{"]
        last = 0
        for number in range(1, 36):
            if chance.random() < 0.1:
                outcome = f"{model_key(number)}.round/uid/1/outcome.json"
                for bucket in buckets:
                    bucket.put(outcome, b'{"outcome": "Failed"}')
                continue
            names = chance.sample(SITES, chance.randint(1, 4))
            scores = {name: (chance.randint(1, 9), chance.choice([10, 30])) for name in names}
            for bucket in buckets:
                commit(bucket, number, last, scores)
            last = number
            if chance.random() < 0.5:
                continue  # a release without summaries ran this round
            if chance.random() < 0.3:
                resumed.put(key, chance.choice(summaries))
            replayed.delete([key])
            result, written = restart(spec, resumed, last)
            assert result == restart(spec, replayed, last)[0]
            summaries += written
            winner = result[0].best
            if spec.retention is not None:
                rounds = chance.choice([2, spec.retention.rounds])
                spec = replace(spec, retention=replace(spec.retention, rounds=rounds))
            elif chance.random() < 0.2:
                spec = replace(spec, best=replace(spec.best, mode=chance.choice(["Min", "Max"])))
            elif winner is not None and chance.random() < 0.3:
                for bucket in buckets:
                    bucket.delete([winner.model])
                summaries = [b"{"]
