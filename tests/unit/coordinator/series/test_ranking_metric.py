"""The metric in spec.best survives every limit between a trainer and the ranking."""

import json
import sys
import time
from dataclasses import replace

import pytest
import safetensors.numpy
from support.access_world import FAILED, POINTER, World, series
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import SMALL, Clock, make_round, run
from support.stepped_series import initial_tensors, update_key

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._shared.documents.evaluation import Evaluation
from gradsharding.cli import main
from gradsharding.client import Federation
from gradsharding.errors import ModelWarning
from gradsharding.formats.metadata.metrics import METRICS, encoded, marked_metrics, validated
from gradsharding.numpy import save_update

SCORES = {f"dice_{index}": 0.5 for index in range(32)} | {"mean_dice": 0.75}
BEST = {"metric": "mean_dice", "mode": "Max"}


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def opened(world, members=("north",)):
    session = world.session(series(members, best=BEST))
    world.open(session)
    return session


def put(world, member, metrics):
    marks = {"num_examples": "1", METRICS: json.dumps(metrics)}
    world.bucket.put(update_key(1, member), safetensors.numpy.save(initial_tensors(1), marks))


def best_after_round(world, session):
    clock = Clock()
    spec = session.start_round(resume=True)
    round_ = make_round(world.bucket, "uid", clock, spec=spec, started=clock.now - 61)
    run(round_, InlinePlatform(world.bucket.origin))
    world.open(session)
    return session.maintain().best


def test_pointer_names_the_metric(world):
    assert opened(world).pointer.stored.best_metric == "mean_dice"
    assert json.loads(world.bucket.get(POINTER))["version"] == 1


def test_ranking_metric_takes_the_last_of_the_16_places():
    valid, (warning,) = validated(SCORES, best_metric="mean_dice")
    assert set(valid) == {"mean_dice", *list(SCORES)[:15]}
    assert "dice_15" in warning.message


@pytest.mark.parametrize("classes", [32, 1000])
def test_header_keeps_the_first_16_for_readers_that_know_no_ranking_metric(classes):
    scores = {f"dice_{index}": 0.5 for index in range(classes)} | {"mean_dice": 0.75}
    with pytest.warns(ModelWarning, match="dice_16"):
        mark = {METRICS: encoded(scores)}
    assert set(marked_metrics(mark)) == set(list(scores)[:16])
    assert marked_metrics(mark, "mean_dice")["mean_dice"] == 0.75


def test_round_finds_the_metric_in_a_saved_update(world, tmp_path):
    session = opened(world)
    path = tmp_path / "update.safetensors"
    with pytest.warns(ModelWarning):
        save_update(initial_tensors(1), path, num_examples=1, metrics=SCORES)
    world.bucket.put(update_key(1, "north"), path.read_bytes())
    assert best_after_round(world, session).value == 0.75


def stored_metrics(world):
    """Read north's metrics as a round that knows no ranking metric does."""
    (accepted,) = Collector(world.bucket, "1/updates/", "NumExamples").collect().accepted
    return dict(accepted.update.metrics)


@pytest.fixture
def invitation(world, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    world.clock.now = time.time()
    return world.invite("north")


def test_federation_keeps_the_metric(world, invitation, tmp_path):
    opened(world)
    with Federation(urls=invitation, state_dir=tmp_path) as site:
        with pytest.warns(ModelWarning):
            site.upload(initial_tensors(1), num_examples=1, metrics=SCORES)
        assert stored_metrics(world)["mean_dice"] == 0.75


@pytest.mark.skipif(sys.platform == "win32", reason="the trainer is a shell script")
def test_join_keeps_the_metric_of_its_trainer_and_evaluator(
    world, invitation, tmp_path, monkeypatch
):
    session = world.session(series(["north"], best=BEST, evaluation={}))
    world.open(session)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "north.json").write_text(json.dumps(invitation.to_document()))
    (tmp_path / "scores.json").write_text(json.dumps(SCORES))
    save_update(initial_tensors(1), tmp_path / "trained.safetensors", num_examples=1)
    (tmp_path / "score.sh").write_text('cp scores.json "$GRADSHARDING_METRICS"')
    (tmp_path / "train.sh").write_text('sh score.sh; cp trained.safetensors "$GRADSHARDING_UPDATE"')

    def end_series_after_upload(op, key):
        if key == POINTER and update_key(1, "north") in objects and not has_ended:
            has_ended.append(True)
            session.publish(Announcement(FAILED, 1))

    objects = world.store.content("federation").objects
    has_ended = []
    world.store.before = end_series_after_upload
    main(["join", "--urls", "north.json", "--exec", "sh train.sh", "--evaluate", "sh score.sh"])
    assert stored_metrics(world)["mean_dice"] == 0.75
    evaluation = Evaluation.from_json(world.bucket.get(f"{POINTER}.evaluations/0/north.json"))
    assert evaluation.metrics["mean_dice"] == 0.75


def test_round_keeps_the_metric_although_other_names_are_more_frequent(world):
    session = opened(world, "abcde")
    for member, group in zip("abcd", "xxyy", strict=True):
        put(world, member, {f"{group}{index}": 1 for index in range(16)})
    put(world, "e", {"mean_dice": 0.75})
    assert best_after_round(world, session).value == 0.75


def test_plan_that_is_too_large_drops_the_other_metrics_first(world):
    spec = opened(world).start_round(resume=True)
    put(world, "north", SCORES)
    collected = Collector.of(world.bucket, spec).collect()
    size = len(propose(spec, "uid", collected, SMALL).to_json())
    plan = propose(spec, "uid", collected, replace(SMALL, max_plan_bytes=size - 1))
    assert plan.participants[0].metrics == (("mean_dice", 0.75),)
