"""A release's series without rounds keeps every score, and can be finished."""

import json
import sys

import pytest
from compatibility import adapter
from compatibility.federations import PATIENCE, POINTER, restore_into, running
from compatibility.frozen import load, releases_with
from compatibility.superset import restricted
from compatibility.without_rounds import LAST, score

from gradsharding.api.pointer import Pointer

WITHOUT_ROUNDS = "federations/without-rounds.json"
RECORD = f"{POINTER}.evaluations/0.json"

pytestmark = pytest.mark.parametrize("release", releases_with(WITHOUT_ROUNDS))


@pytest.fixture
def saved(release):
    return load(release, WITHOUT_ROUNDS)


def assert_nothing_lost(rewritten, stored):
    assert restricted(json.loads(rewritten), json.loads(stored)) == json.loads(stored)


def test_pointer_and_scores_open_without_loss(saved):
    objects = saved["final"]["objects"]
    pointer = objects[POINTER]["body"]
    assert_nothing_lost(Pointer.from_json(pointer, POINTER).to_json(), pointer)
    for key in (RECORD, f"{POINTER}.evaluations/0/north.json"):
        body = objects[key]["body"]
        assert_nothing_lost(adapter.reserialized_evaluation(body), body)


def test_report_has_the_same_scores(saved, store, cli, tmp_path):
    store.restore(saved["final"])
    (tmp_path / "series.yaml").write_text(saved["resource"])

    status, answer = cli(["report", tmp_path / "series.yaml", "--endpoint", store.endpoint])

    expected = saved["report"]["evaluations"]
    assert status == 0, answer
    assert restricted(answer["evaluations"], expected) == expected


def test_series_finishes_with_the_same_scores(saved, store, tmp_path):
    restore_into(store, tmp_path, saved, saved["states"]["one-score-missing"])

    with running(sys.executable, "-m", "gradsharding", "run", tmp_path / "series.yaml") as runner:
        score(sys.executable, tmp_path / "sites", LAST)
        assert runner.wait(PATIENCE) == 0

    expected = json.loads(saved["final"]["objects"][RECORD]["body"])["sites"]
    assert restricted(json.loads(store.get(RECORD))["sites"], expected) == expected
