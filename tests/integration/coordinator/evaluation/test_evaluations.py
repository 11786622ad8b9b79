"""Evaluations are frozen once, rank the models, and hold back retention but never training."""

import json
import math
import time
from dataclasses import replace

import pytest
from support.access_world import BOTH, COLLECTING, POINTER, World, series
from support.memory_store import MemoryStore
from support.round_kit import keys_under
from support.stepped_series import model_key

from gradsharding._coordinator.rounds.collection.config_files import config_files
from gradsharding._coordinator.series.edits import check_edit
from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._coordinator.series.session import PointerChanged
from gradsharding._shared.documents.evaluation import (
    MAX_BYTES,
    Evaluation,
    ModelEvaluations,
    ModelId,
    read_record,
    record_key,
    with_arrivals,
)
from gradsharding._tools.plans.plan import execute_plan
from gradsharding._tools.reports.reader import SeriesReader
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.members import Member
from gradsharding.cli.reports.evaluations import model_table
from gradsharding.client import Federation
from gradsharding.errors import ResourceError, StoreRefused
from gradsharding.errors.reason import WarningCode
from gradsharding.errors.reason.rejection_code import OTHER_MODEL
from gradsharding.sdk import UsageError

WAIT = 1000
THREE = ("north", "south", "west")
PER_CLASS = {f"dice_{index}": 0.5 for index in range(320)}


class Evaluated(World):
    def start(self, members=BOTH, **changes):
        defaults = {
            "evaluation": {"deadlineSeconds": WAIT},
            "best": {"metric": "loss", "mode": "Min"},
        }
        self.spec = series(members, **defaults | changes)
        self.restart()
        return self

    def restart(self):
        self.running = self.session(self.spec)
        self.open(self.running)

    def train(self, rounds=1, loss=1.0):
        for _ in range(rounds):
            self.commit(self.running, loss)
            self.open(self.running)

    def key_of(self, number, member):
        return f"{POINTER}.evaluations/{number}/{member}.json"

    def report(self, number, members=BOTH, loss=0.5, examples=None):
        model = ModelId(model_key(number), self.bucket.stat(model_key(number)).etag)
        for member in members:
            body = Evaluation(model, {"loss": loss}, examples).to_json()
            self.bucket.put(self.key_of(number, member), body)

    def settle(self, seconds=31):
        self.clock.now += seconds
        self.running.renew_access()
        self.open(self.running)
        return self.running.maintain()

    def results(self, number):
        found = read_record(self.bucket, POINTER, number)
        is_open = found is not None and found.frozen is None
        return with_arrivals(self.bucket, POINTER, found, {}) if is_open else found

    def score(self, number, **losses):
        for member, loss in losses.items():
            self.report(number, [member], loss)

    def final_warnings(self):
        """Freeze every record. Only north trains, which causes a warning of its own."""
        warnings = self.settle(WAIT).warnings
        return [warning for warning in warnings if warning.code != WarningCode.MEMBER_UNUSED]

    def reader(self):
        return SeriesReader(self.spec, Runtime(open_buckets=lambda *_: (self.bucket, self.bucket)))

    def agreed_best(self):
        """Return the best model, which the summary, the pointer and a report must all name."""
        best = self.settle().best
        assert self.running.pointer.stored.best.key == best.model
        assert self.reader().read().best == best
        return best.model

    def models(self):
        return [number for number in range(6) if self.bucket.stat(model_key(number))]


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield Evaluated(store)


def test_model_is_frozen_once_when_all_have_reported(world):
    world.start().report(0, ["north"], 0.2, 30)
    world.settle()
    assert (world.results(0).frozen, world.results(0).missing) == (None, ("south",))
    assert world.running.awaited_evaluations == ("south",)
    world.report(0, ["south", "stranger"], 0.6, 10)
    world.settle()
    frozen = world.results(0)
    assert frozen.frozen == world.clock.now
    assert frozen.summary("loss") == (pytest.approx(0.3), 40, {"north": 0.2, "south": 0.6})
    world.report(0, loss=0.0)
    world.restart()
    world.settle(WAIT)
    assert world.results(0) == frozen


def test_restart_does_not_extend_the_wait(world):
    world.start().train()
    world.clock.now += WAIT - 40
    world.restart()
    world.settle()
    assert [world.results(number).frozen for number in (0, 1)] == [None, None]
    world.restart()
    world.settle()
    assert [world.results(number).frozen for number in (0, 1)] == [world.clock.now] * 2
    assert world.running.awaited_evaluations is None


def test_first_of_two_runners_decides(world):
    world.start().report(0, ["north"])
    world.clock.now += WAIT
    other = world.session(world.spec)

    def overtake(op, key):
        if (op, key) == ("put_over", record_key(POINTER, 0)):
            world.store.before = lambda _op, _key: None
            world.report(0, ["south"])
            other.renew_access()

    world.store.before = overtake
    assert world.settle().warnings == ()
    assert tuple(world.results(0).sites) == BOTH


def test_member_that_skipped_a_model_is_not_awaited_for_it(world):
    world.start().train()
    world.report(0, ["north"])
    world.report(1)
    world.settle()
    assert (world.results(0).frozen, world.results(0).missing) == (world.clock.now, ("south",))


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (b"", "not valid JSON"),
        (b"[" * 9000, "not valid JSON"),
        (b" " * (MAX_BYTES + 1), "larger"),
        ({"version": 2}, "version"),
        ({"metrics": {"loss": float("nan")}}, "metrics.loss"),
        ({"metrics": {"loss": 10**400}}, "metrics.loss"),
        ({"metrics": {"<b>": 1}}, "names"),
        ({"metrics": dict.fromkeys(map(str, range(301)), 1)}, "300"),
        ({"not_finite": {"loss": "1"}}, "not_finite.loss"),
        ({"not_finite": {"<b>": "inf"}}, "names"),
        ({"num_examples": 0}, "num_examples"),
        ({"num_examples": 2**62}, "maxNumExamples"),
        ({"model": {"key": model_key(0), "etag": "old"}}, OTHER_MODEL),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_evaluation_is_recorded_and_left_out(world, change, cause):
    world.start().report(0)
    key = world.key_of(0, "south")
    if isinstance(change, dict):
        change = json.dumps(json.loads(world.bucket.get(key)) | change).encode()
    world.bucket.put(key, change)
    world.settle(WAIT)
    assert list(world.results(0).sites) == ["north"]
    assert cause in world.results(0).invalid["south"]


def test_site_without_examples_weighs_as_the_average_site():
    model = ModelId("key", "etag")
    rows = {"a": (0.0, 10), "b": (0.0, 30), "c": (1.5e308, None)}
    sites = {name: Evaluation(model, {"loss": loss}, n) for name, (loss, n) in rows.items()}
    summary = ModelEvaluations(1, model, 0, tuple(rows), sites=sites).summary("loss")
    assert (summary.mean, summary.weight) == (0.5e308, 60)


def test_final_model_wins_only_once_frozen(world):
    north = world.invite("north")
    world.start(rounds=2).train(2, loss=0.01)
    world.report(2, ["north"], 0.3)
    assert (world.settle().best.model, world.running.standing.best.evaluated) == (
        model_key(0),
        False,
    )
    world.report(2, ["south"], 0.3)
    best = world.settle().best
    assert (best.model, best.value, best.member_coverage.count) == (model_key(2), 0.3, 2)
    assert world.running.pointer.stored.best == world.running.pointer.stored.model
    assert world.read(north).best.key == model_key(2)


def test_value_with_little_weight_does_not_win(world):
    world.start(rounds=1).train()
    world.report(0, ["north"], 0.5, 99)
    world.report(0, ["south"], 0.5, 101)
    world.report(1, ["north"], 0.1, 99)
    summary = world.settle(WAIT)
    assert summary.best.model == model_key(0)
    assert [one.code for one in summary.warnings] == [WarningCode.PARTIAL_METRICS]
    assert model_key(1) in summary.warnings[0].message


def test_crashed_evaluator_does_not_make_a_worse_model_win(world):
    world.start(THREE, retention={"rounds": 2}).train(5)
    world.score(1, north=0.1, south=0.1, west=2)
    world.score(2, north=0.3, south=0.3)
    assert world.final_warnings() == []
    assert (world.agreed_best(), world.models()) == (model_key(1), [0, 1, 3, 4, 5])


def test_better_model_wins_after_a_site_with_harder_data_joins(world):
    world.start(THREE, retention={"rounds": 2}).train(5)
    world.score(1, north=0.3, south=0.3)
    world.score(2, north=0.1, south=0.1, west=2)
    assert world.final_warnings() == []
    assert (world.agreed_best(), world.models()) == (model_key(2), [0, 2, 3, 4, 5])


@pytest.mark.parametrize("loss", [0.1, 0.9])
@pytest.mark.parametrize(("partial", "full"), [(1, 2), (2, 1)])
def test_models_with_too_few_common_sites_are_both_kept(world, partial, full, loss):
    world.start(THREE, retention={"rounds": 2}).train(5)
    world.score(partial, north=loss)
    world.report(full, THREE, 0.5)
    (warning,) = world.final_warnings()
    assert warning.code == WarningCode.PARTIAL_METRICS
    assert model_key(partial) in warning.message
    assert warning.message in world.reader().read().warnings
    world.restart()
    assert (world.agreed_best(), world.models()) == (model_key(full), [0, 1, 2, 3, 4, 5])


def test_model_that_beats_two_incomparable_ones_releases_both(world):
    world.start(retention={"rounds": 2}).train(5)
    world.score(1, north=0.5)
    world.score(2, south=0.2)
    world.score(3, north=0.4, south=0.1)
    assert world.final_warnings() == []
    assert (world.agreed_best(), world.models()) == (model_key(3), [0, 3, 4, 5])


def test_all_agree_once_a_damaged_manifest_is_restored(world):
    world.start(evaluation=None)
    for loss in (5, 1, 3, 2):
        world.train(loss=loss)
    key = f"{model_key(2)}.manifest.json"
    original = world.bucket.get(key)
    world.bucket.put(key, b"{")
    world.restart()
    assert world.agreed_best() == model_key(3)
    watching = world.reader()
    assert sum(key in warning for warning in watching.read().warnings) == 1
    world.bucket.put(key, original)
    assert world.agreed_best() == model_key(1)
    assert watching.update(world.spec, None).best.model == model_key(1)


def test_damaged_record_pauses_retention_until_it_is_restored(world):
    world.start(retention={"rounds": 2}).train(2)
    for number, loss in enumerate([0.9, 0.1, 0.5]):
        world.report(number, loss=loss)
    assert world.agreed_best() == model_key(1)
    key = record_key(POINTER, 1)
    original = world.bucket.get(key)
    world.bucket.put(key, b"{")
    world.restart()
    world.train(3)
    (warning,) = world.final_warnings()
    assert (warning.code, key in warning.message) == (WarningCode.UPKEEP_FAILED, True)
    assert world.models() == [0, 1, 2, 3, 4, 5]
    world.bucket.put(key, original)
    assert (world.agreed_best(), world.models()) == (model_key(1), [0, 1, 3, 4, 5])


def test_record_of_a_replaced_model_is_not_ranked(world):
    world.start().train(2)
    for number, loss in enumerate([0.1, 0.5, 0.9]):
        world.report(number, loss=loss)
    assert world.agreed_best() == model_key(0)
    world.bucket.put(model_key(0), b"another initial model")
    world.restart()
    assert world.agreed_best() == model_key(1)


def test_runner_that_has_fallen_behind_leaves_the_access_documents_alone(world):
    north = world.invite("north")
    behind = world.start().running
    world.restart()
    world.train()
    current = world.read(north)
    requests = world.record()
    with pytest.raises(PointerChanged):
        behind.publish(Announcement(COLLECTING, 1, 10.0, 2))
    assert {key for op, key in requests if op.startswith("put")} == {POINTER}
    assert world.read(north) == current


def test_ranking_metric_is_kept_of_an_evaluation_with_too_many(world):
    world.start(["north"], best={"metric": "mean_dice", "mode": "Max"}).train()
    model = ModelId(model_key(1), world.bucket.stat(model_key(1)).etag)
    body = Evaluation(model, PER_CLASS | {"mean_dice": 0.75}).to_json()
    world.bucket.put(world.key_of(1, "north"), body)
    assert world.settle().best.value == 0.75
    assert len(world.results(1).sites["north"].metrics) == 300


def test_site_keeps_the_ranking_metric_of_its_evaluation(world, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    world.clock.now = time.time()
    north = world.invite("north")
    world.start(["north"], rounds=1, best={"metric": "mean_dice", "mode": "Max"}).train()
    with Federation(urls=north, state_dir=tmp_path) as site:
        site.download(tmp_path / "final.safetensors")
        site.submit_evaluation(PER_CLASS | {"mean_dice": 0.75})
        sent = Evaluation.from_json(world.bucket.get(world.key_of(1, "north")))
        assert (len(sent.metrics), sent.metrics["mean_dice"]) == (300, 0.75)


def test_pointer_withdraws_a_best_model_that_is_no_longer_ranked(world):
    world.start().train(2)
    assert world.running.pointer.stored.best.key == model_key(0)
    world.start(best={"metric": "error", "mode": "Min"})
    assert world.running.pointer.stored.best is None


def test_removed_member_is_left_out_of_the_frozen_evaluations(world):
    world.start().report(0)
    world.start(["north"])
    assert (world.results(0).frozen, list(world.results(0).sites)) == (world.clock.now, ["north"])


def test_model_is_frozen_within_the_time_that_the_pointer_gives(world):
    world.start()
    limit = world.running.pointer.stored.evaluation_seconds
    world.settle(WAIT - 1)
    assert world.results(0).frozen is None
    world.settle(limit - WAIT + 1)
    assert world.results(0).frozen == world.clock.now


def test_retention_waits_for_frozen_evaluations_and_prunes_them(world):
    world.start(retention={"rounds": 2}).train(5)
    for number, loss in enumerate([0.9, 0.8, 0.1, 0.7, 0.6, 0.5]):
        world.report(number, ["north"], loss)
    world.settle()
    assert world.models() == [0, 1, 2, 3, 4, 5]
    assert world.settle(WAIT).best.model == model_key(2)
    assert world.models() == [0, 2, 4, 5]
    assert set(keys_under(world.bucket, f"{POINTER}.evaluations/")) == {
        *(record_key(POINTER, number) for number in range(6)),
        *(world.key_of(number, "north") for number in (4, 5)),
    }


def test_member_can_write_for_current_and_unfrozen_models(world):
    north = world.invite("north")
    world.start(rounds=2).report(0)
    world.settle()
    world.train(2)
    keys = [world.key_of(number, "north") for number in (1, 2)]
    assert [world.key(one.put) for one in world.read(north).urls.updates] == keys
    again = world.invite("north", world.spec)
    assert [one.key for one in world.read(again).urls.updates] == keys


def test_round_that_runs_again_is_evaluated_again(world):
    world.start(rounds=1).train()
    world.report(1, loss=0.1)
    world.settle()
    world.bucket.delete(keys_under(world.bucket, "1/"))
    world.restart()
    world.train(loss=0.7)  # the header and so the ETag differ
    assert world.settle().best.value == 0.7
    assert (world.results(1).frozen, world.results(1).missing) == (None, BOTH)


def test_refused_freezing_warns_and_ends_the_wait(world):
    world.start(rounds=1).train()

    def deny(op, key):
        if op == "put_over" and ".evaluations/" in key:
            raise StoreRefused("not allowed", "AccessDenied")

    world.store.before = deny
    (warning,) = world.settle(WAIT).warnings
    assert (warning.code, "not allowed" in warning.message) == (WarningCode.UPKEEP_FAILED, True)
    assert world.running.awaited_evaluations is None


@pytest.mark.parametrize(("policy", "is_published"), [("Auto", False), ("Always", True)])
def test_series_with_noise_publishes_evaluations_only_if_asked(world, policy, is_published):
    template = json.loads(json.dumps(series().template))
    template["updates"]["metrics"] = policy
    template["aggregation"] = {
        "weighting": "Uniform",
        "clipping": {"maxNorm": 1},
        "noise": {"multiplier": 1},
    }
    world.start(template=template).report(0)
    world.settle()
    assert (world.results(0) is not None) == is_published
    assert (world.running.pointer.stored.evaluation is not None) == is_published


def test_evaluations_are_never_copied_as_config_files(world):
    world.bucket.put("0/latest.json.evaluations/0/north.json", b"{}")
    assert config_files(world.bucket, series().round(1, None)) == ["config.json"]


def test_invited_site_scores_final_model_and_downloads_it_as_best(world, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    world.clock.now = time.time()
    north = world.invite("north")
    world.start(["north"], rounds=1).train()
    with Federation(urls=north, state_dir=tmp_path) as site:
        site.download(tmp_path / "final.safetensors")
        site.submit_evaluation({"loss": 0.125}, num_examples=7)
        assert world.settle().best.value == 0.125
        site.download(tmp_path / "best.safetensors", best=True)
        assert (tmp_path / "best.safetensors").read_bytes() == world.bucket.get(model_key(1))


def test_time_with_rejected_keys_does_not_count_against_evaluations(world):
    def deny(operation, key):
        raise StoreRefused("injected denial", "SignatureDoesNotMatch")

    world.start().settle(WAIT / 2)
    working = world.store.before
    world.store.before = deny
    with pytest.raises(StoreRefused):
        world.step(world.running)
    world.clock.now += 10 * WAIT
    world.store.before = working
    world.step(world.running)
    world.settle(WAIT / 4)
    assert world.results(0).frozen is None
    world.settle(WAIT / 4)
    assert world.results(0).frozen is not None


def start_beside_evaluator(world, **fields):
    document = series(
        BOTH, evaluation={"deadlineSeconds": WAIT, **fields}, best={"metric": "loss", "mode": "Min"}
    )
    lab = Member("lab", is_evaluator=True)
    world.spec = replace(document, members=(*document.members, lab))
    world.clock.now = time.time()
    north = world.invite("north", world.spec)
    world.restart()
    return north


def test_trainers_score_beside_an_evaluator_but_only_it_ranks(world, tmp_path):
    north = start_beside_evaluator(world, scorers="All")
    world.score(0, north=9.0, south=9.0, lab=0.5)
    world.train()
    world.score(1, north=0.1, south=0.1, lab=0.6)
    assert world.agreed_best() == model_key(0)
    assert world.settle().best.value == 0.5
    scores = world.reader().read().evaluations[1].metrics
    assert scores["loss"].sites == {"lab": 0.6}
    assert scores["loss (sites)"].sites == {"north": 0.1, "south": 0.1}
    with Federation(urls=north, state_dir=tmp_path) as site:
        site.download(tmp_path / "model.safetensors")
        assert site.submit_evaluation({"loss": 0.2})


def test_trainers_reveal_no_scores_beside_an_evaluator_unless_the_series_asks(world, tmp_path):
    north = start_beside_evaluator(world)
    world.score(0, north=9.0, lab=0.5)
    world.settle()
    assert list(world.results(0).sites) == ["lab"]
    assert world.read(north).to_json().count(b".evaluations/") == 0
    with Federation(urls=north, state_dir=tmp_path) as site:
        assert site.poll().evaluation is None


def test_series_that_has_trained_cannot_be_left_without_rounds(world):
    world.start().train()
    pointer = world.bucket.get(POINTER)
    without_rounds = replace(world.spec, rounds=0)
    with pytest.raises(ResourceError, match="lowered to 0"):
        check_edit(world.spec, without_rounds)
    with pytest.raises(ResourceError, match="at least 1"):
        world.session(without_rounds).observe()
    assert world.bucket.get(POINTER) == pointer


INF = math.inf


def rank(world, models, mode="Min"):
    """Score one model per row at three sites, where None sends nothing. Return the best's number."""
    world.start(THREE, rounds=len(models), best={"metric": "loss", "mode": mode})
    for number, values in enumerate(models):
        if number:
            world.train()
        world.score(
            number, **{site: x for site, x in zip(THREE, values, strict=True) if x is not None}
        )
    world.settle(WAIT)
    return world.spec.model_number(world.agreed_best())


@pytest.mark.parametrize(
    ("models", "best"),
    [
        ([(5, 5, 6), (4.9, 4.9, INF)], 0),
        ([(4.9, 4.9, INF), (5, 5, 6)], 1),
        ([(5, 5, 6), (4.9, 4.9, math.nan), (4, 4, 7)], 2),
        ([(5, 5, 6), (4, 4, INF), (3, 3, INF)], 0),
        ([(5, 5, 6), (INF, INF, INF)], 0),
        ([(5, 5, INF), (4, 4, INF), (4.5, 4.5, INF)], 1),  # the site never has a score
        ([(5, 5, INF), (4.5, 4.5, None), (4, 4, INF)], 2),
        ([(5, 5, 6), (4.5, 4.5, None), (4, 4, None)], 2),  # it stops for good
    ],
)
def test_model_that_fails_at_a_site_loses_to_one_with_a_score_there(world, models, best):
    assert rank(world, models) == best


def test_infinitely_good_score_is_no_failure(world):
    assert rank(world, [(5, 5, 6), (7, 7, INF)], "Max") == 1


def test_site_with_an_infinite_score_is_named(world):
    rank(world, [(5, 5, 6), (4.9, 4.9, INF)])
    assert any("is inf at west" in warning.message for warning in world.final_warnings())
    report = world.reader().read()
    assert report.evaluations[1].not_finite == {"loss": {"west": "inf"}}
    assert "loss is inf at west" in model_table(report)[2][-1]
    json.dumps(report.to_dict(), allow_nan=False)


def test_report_without_rounds_fails_without_scores_and_adds_late_ones(world):
    world.start(rounds=0).settle(WAIT + 1)
    assert world.results(0).frozen is not None
    assert world.running.lacks_scores()
    assert world.reader().read().state == "Failed"
    world.report(0, ["north"], 0.25, 30)
    world.report(0, ["south"], 0.5, 2**62)
    assert not world.running.lacks_scores()
    report = world.reader().read()
    assert report.state == "Finished"
    assert report.evaluations[0].metrics["loss"].sites == {"north": 0.25}
    assert "maxNumExamples" in report.evaluations[0].invalid["south"]


def test_series_without_rounds_has_none_to_plan(world):
    runtime = Runtime(open_buckets=lambda *_: (world.bucket, world.bucket))
    with pytest.raises(UsageError, match="no rounds"):
        execute_plan(world.start(rounds=0).spec, runtime, compare=False)


def test_score_that_was_frozen_without_rounds_stays(world):
    world.start(rounds=0).score(0, north=0.25)
    world.settle(WAIT + 1)
    world.score(0, north=0.0, south=0.5)
    (scores,) = world.reader().read().evaluations
    assert scores.metrics["loss"].sites == {"north": 0.25, "south": 0.5}
