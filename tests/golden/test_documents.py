"""Snapshots of the documents that rounds write and send when they succeed, exclude or fail."""

import json

import numpy as np
import pytest
from golden.federations import LARGE, SMALL, PinnedStore, clients, header_of, put_clients, sha256
from golden.showing import shown
from support.inline_platform import InlinePlatform
from support.round_kit import OUTPUT, make_round, run, spec

from gradsharding._coordinator.platforms.base import FunctionFailed

SCRATCH = f"{OUTPUT}.round/uid-1/"


@pytest.fixture
def store():
    with PinnedStore() as store:
        yield store


class RecordedRound:
    """Run a round and keep the documents it wrote and sent."""

    def __init__(self, store, changes=None, script=None):
        self.store, bucket = store, store.bucket()
        platform = InlinePlatform(bucket.origin, script)
        self.finished = run(make_round(bucket, wait=False, spec=spec(**(changes or {}))), platform)
        self.tasks = [json.loads(task.to_json()) for task in platform.tasks]
        self.output = bucket.get(OUTPUT)

    def written(self, name):
        key = OUTPUT + name if name.startswith(".") else SCRATCH + name
        return shown(json.loads(self.store.written[key]), self.store)

    def sent(self, number):
        return shown(self.tasks[number], self.store)

    def names(self):
        return sorted(
            key.removeprefix(SCRATCH) for key in self.store.written if key.startswith(SCRATCH)
        )


def with_nan(layout, tensor):
    """Put a NaN into this tensor of the second client."""
    all_ = clients(layout)
    all_[1][0][tensor][1][3, 1] = np.nan
    return all_


def test_succeeded_round(store, golden):
    put_clients(store.bucket(), clients(LARGE))
    recorded = RecordedRound(store)
    assert recorded.finished.succeeded
    assert recorded.names() == [
        "1/header",
        "1/outcome.json",
        "1/plan.json",
        "1/shards/0/1.json",
        "1/shards/1/2.json",
    ]
    golden("documents/done/plan.json", recorded.written("1/plan.json"))
    golden("documents/done/task-with-header.json", recorded.sent(0))
    golden("documents/done/task.json", recorded.sent(1))
    golden("documents/done/record.json", recorded.written("1/shards/1/2.json"))
    golden("documents/done/outcome.json", recorded.written("1/outcome.json"))
    golden("documents/done/manifest.json", recorded.written(".manifest.json"))
    golden(
        "documents/done/output-header.json", shown(json.loads(header_of(recorded.output)), store)
    )
    assert sha256(store.written[SCRATCH + "1/plan.json"]) in header_of(recorded.output).decode()


def test_excluded_update(store, golden):
    put_clients(store.bucket(), with_nan(LARGE, "body.half"))
    recorded = RecordedRound(store)
    assert recorded.finished.succeeded
    golden("documents/excluded/record-of-bad-values.json", recorded.written("1/shards/1/2.json"))
    golden("documents/excluded/outcome-next.json", recorded.written("1/outcome.json"))
    golden("documents/excluded/plan-of-revision-2.json", recorded.written("2/plan.json"))
    golden("documents/excluded/manifest.json", recorded.written(".manifest.json"))


def test_invalid_update_failure(store, golden):
    put_clients(store.bucket(), with_nan(SMALL, "c.half"))
    recorded = RecordedRound(store, {"aggregation_invalidUpdatePolicy": "Fail"})
    golden("documents/failed/invalid-update.json", recorded.written("1/outcome.json"))


def test_quorum_failure(store, golden):
    put_clients(store.bucket(), clients(SMALL)[:1])
    store.bucket().put("round/updates/bad.npy", b"no array")
    recorded = RecordedRound(store)
    golden("documents/failed/no-quorum.json", recorded.written("1/outcome.json"))


def test_function_failure(store, golden):
    def script(_task, _number):
        raise FunctionFailed("exit status 1")

    put_clients(store.bucket(), clients(SMALL))
    recorded = RecordedRound(store, {"function_backoffLimit": 1, "function_shards": 1}, script)
    golden("documents/failed/function.json", recorded.written("1/outcome.json"))


def test_no_stale_document_snapshots(stored_names):
    assert [*stored_names("documents/done"), *stored_names("documents/excluded"), *stored_names("documents/failed")] == [
        "manifest.json", "outcome.json", "output-header.json", "plan.json", "record.json", "task-with-header.json", "task.json",
        "manifest.json", "outcome-next.json", "plan-of-revision-2.json", "record-of-bad-values.json",
        "function.json", "invalid-update.json", "no-quorum.json",
    ]  # fmt: skip
