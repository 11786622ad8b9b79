"""Best-round tracking and retention on an in-memory store."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import make_round, run, tensors

from gradsharding._coordinator.series.history_limits import DEFAULT_LIMITS
from gradsharding._coordinator.series.housekeeping.maintenance import Maintenance
from gradsharding._coordinator.series.housekeeping.pending_writes import PendingWrites
from gradsharding._coordinator.series.housekeeping.prune_queue import PruneQueue
from gradsharding._coordinator.series.housekeeping.retention import (
    KeptModels,
    Pruner,
    RankingInDoubt,
    are_updates_pruned,
    is_commit_pruned,
    is_pruned,
)
from gradsharding._coordinator.series.prefix_owner import OWNER_SUFFIX, claim_prefix
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.ranking.best import BestTracker, usual_mode
from gradsharding._coordinator.series.ranking.updates import MAX_DISPLACED, MAX_RUNNERS_UP
from gradsharding._coordinator.series.ranking.value import Best
from gradsharding._coordinator.series.summary import to_spans
from gradsharding._shared.documents.evaluation import record_key
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.shapes import DocumentError
from gradsharding.api.restarts import Restart, Restarts
from gradsharding.api.series import parse_series
from gradsharding.errors import StoreRefused, StoreUnreachable

INITIAL = "initial/model.safetensors"
LOSS = {"metric": "loss", "mode": "Min"}


class Crash(BaseException):
    """Ends a call as a killed process would."""


def series_of(prefix="r{round}/updates/", method="FedAdam", output=(), **changes):
    state = {"statePrefix": "r{round}/state/"} if method == "FedAdam" else {}
    template = {
        "store": {"endpoint": "http://store.test:9000"},
        "updates": {"bucket": "federation", "prefix": prefix, "minCount": 2, "maxCount": 2},
        "aggregation": {"method": method},
        "output": {"bucket": "federation", "key": "r{round}/model.safetensors"}
        | state
        | dict(output),
        "function": {"memoryMiB": 128, "shards": 1},
    }
    if "members" in changes:
        del template["updates"]["maxCount"]
    spec = {
        "rounds": 200,
        "initialModel": {"key": INITIAL},
        "retention": {"rounds": 2},
        "template": template,
    } | changes
    return parse_series(
        {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationSeries",
            "metadata": {"name": "long"},
            "spec": {name: value for name, value in spec.items() if value is not None},
        }
    )


class History:
    """Writes the objects that the rounds of a series leave, without running them."""

    def __init__(self, store, series, name="federation"):
        self.series, self.bucket, self.last = series, store.bucket(name), None
        self._objects = store.buckets[name].objects
        self.bucket.put(INITIAL, b"initial")
        self.maintenance = self.restarted()

    def restarted(self, series=None):
        return Maintenance(series or self.series, self.bucket, self.bucket)

    def put(self, key):
        self.bucket.put(key, key.encode())
        return {"key": key, "etag": self.bucket.stat(key).etag}

    def commit(self, number, loss=None, **fields):
        spec = self.series.round(number, self.last)
        state = spec.output.state_prefix
        vectors = spec.state_keys(state) if state else {}
        manifest = {
            "outcome": "Succeeded",
            "committed": 1000 + number,
            "participants": [self.put(f"{spec.updates.prefix}{c}.safetensors") for c in "ab"],
            "output": self.put(spec.output.key),
            "parts": [{"bytes": 1, "sha256": "0" * 64}],
            "state": [{"name": name} | self.put(key) for name, key in vectors.items()],
            **({"base": {"key": spec.aggregation.base.key}} if spec.aggregation.base else {}),
            **({"patch": self.put(spec.output.patch_key)} if spec.output.patch else {}),
            **({} if loss is None else {"metrics": {"loss": {"mean": loss, "count": 2}}}),
            **fields,
        }
        self.bucket.put(f"{spec.output.key}.manifest.json", json.dumps(manifest).encode())
        self.last = number

    def skip(self, number):
        spec = self.series.round(number, self.last)
        self.put(f"{spec.updates.prefix}a.safetensors")
        self.bucket.put(f"{spec.output.key}.round/uid/1/outcome.json", b'{"outcome": "Failed"}')

    def progress(self, has_ended=False):
        return SeriesProgress(None if has_ended else self.last + 1, self.last, self.last, ())

    def advance(self, losses):
        """Commit one round per loss, with maintenance after each. Return the last summary."""
        for loss in losses:
            self.commit((self.last or 0) + 1, loss)
            summary = self.maintenance.after(self.progress())
        return summary

    def keys(self, suffix=".safetensors"):
        return {key for key in self._objects if key.endswith(suffix)}

    def whole(self, *numbers):
        """Return the initial model and all model-sized objects of these rounds."""
        keys = {INITIAL}
        for spec in (self.series.round(number, None) for number in numbers):
            keys |= {spec.output.key, *(f"{spec.updates.prefix}{c}.safetensors" for c in "ab")}
            if spec.output.state_prefix:
                keys |= set(spec.state_keys(spec.output.state_prefix).values())
        return keys


@pytest.fixture
def store():
    with MemoryStore(min_part=4096) as store:
        yield store


def best_round(series, manifests):
    tracker = BestTracker(series)
    for number, manifest in manifests:
        tracker.add(number, Manifest(manifest))
    return tracker.best


def codes(summary):
    return [warning.code for warning in summary.warnings]


@pytest.mark.parametrize("method", ["FedAvg", "FedAdam"])
def test_patches_and_residuals_expire(store, method):
    history = History(store, series_of(method=method, best=LOSS, compression="Int8"))
    history.advance([5.0, 1.0, 3.0, 4.0])
    assert history.keys() == history.whole(3, 4) | {"r1/model.safetensors"}
    assert len(history.keys("/residual.safetensors")) == 2
    assert history.keys(".patch") == {"r3/model.safetensors.patch", "r4/model.safetensors.patch"}


def test_damaged_manifest_stops_retention_from_deleting_the_best_model(store):
    history = History(store, series_of(best=LOSS))
    history.advance([5.0, 1.0, 3.0, 4.0])
    history.bucket.put("r2/model.safetensors.manifest.json", b"{")
    history.maintenance = history.restarted()
    assert codes(history.advance([4.0, 4.0])) == ["UpkeepFailed"]
    assert history.bucket.stat("r1/model.safetensors") is not None


def test_replaced_patch_is_kept(store):
    history = History(store, series_of(compression="Int8"))
    history.advance([None, None])
    history.bucket.put("r1/model.safetensors.patch", b"another file")
    history.advance([None])
    assert history.keys() == history.whole(2, 3)
    assert history.bucket.get("r1/model.safetensors.patch") == b"another file"


def test_real_rounds_keep_last_two_and_best(store):
    history = History(store, series_of(best=LOSS))
    bucket = history.bucket
    bucket.put(INITIAL, safetensors.numpy.save(tensors(0, 100)))
    for number, loss in enumerate([5.0, 1.0, 3.0, 4.0, 2.0], 1):
        spec = history.series.round(number, history.last)
        metadata = {"num_examples": "1", "gradsharding.metrics": json.dumps({"loss": loss})}
        for client in "ab":
            body = safetensors.numpy.save(tensors(number, 100), metadata)
            bucket.put(f"{spec.updates.prefix}{client}.safetensors", body)
        run(make_round(bucket, f"uid-{number}", spec=spec), InlinePlatform(store.origin))
        history.last = number
        summary = history.maintenance.after(history.progress())
    assert summary.best == Best(2, 1.0, "r1/model.safetensors")
    assert (summary.metrics, summary.warnings) == ({"loss": 2.0}, ())
    assert history.keys() == history.whole(4, 5) | {"r1/model.safetensors"}
    assert len(history.keys(".manifest.json")) == 5
    assert [n for n in range(1, 7) if is_pruned(bucket, f"r{n}/model.safetensors")] == [1, 2, 3]


def test_nothing_is_deleted_without_retention(store):
    history = History(store, series_of(retention=None))
    assert history.advance([3, 2, 1, 4]).metrics == {"loss": 4}
    assert history.keys() == history.whole(1, 2, 3, 4)


def test_round_one_does_not_match_round_ten(store):
    history = History(store, series_of("u{round}/", retention={"rounds": 10}))
    history.advance([None] * 11)
    assert history.keys() == history.whole(*range(2, 12))


def test_outputs_under_an_expired_prefix_are_kept(store):
    """Round 1's updates go to r10/, the folder of round 10's model and state."""
    history = History(store, series_of("r{round}0/"))
    for number in range(1, 11):
        history.commit(number)
    history.maintenance.after(history.progress())
    assert history.keys() == history.whole(9, 10)


def test_other_files_under_a_prefix_are_kept(store):
    history = History(store, series_of(output={"configFrom": "r2/updates/config/"}))
    others = {
        "r1/updates/notes.txt",
        "r1/updates/mine.pt",
        "r1/updates/other/model.safetensors",
        "r1/updates/other/model.safetensors.manifest.json",
        "r1/updates/other/state/m.safetensors",
        "r1/state/mine.safetensors",
        "r1/mine.safetensors",
        "r2/updates/config/model.safetensors",
    }
    unused = {"r1/updates/z/model-00001-of-00002.safetensors", "r1/updates/y.npy"}
    for key in others | unused:
        history.put(key)
    rejected = [history.put("r1/updates/x/model.pt"), {"key": INITIAL}]
    history.commit(1, rejected=[row | {"reason": "invalid"} for row in rejected])
    history.advance([None] * 3)
    assert others | history.whole(3, 4) <= history.keys("")
    assert not history.keys("") & {*unused, "r1/updates/x/model.pt", "r2/updates/a.safetensors"}


def test_replaced_output_is_kept(store):
    history = History(store, series_of())
    history.advance([None])
    history.bucket.put("r1/model.safetensors", b"another model")
    history.advance([None] * 2)
    assert history.keys() == history.whole(2, 3) | {"r1/model.safetensors"}


def test_foreign_manifest_is_reported_and_kept(store):
    history = History(store, series_of())
    history.commit(1, participants=[history.put("elsewhere/a.safetensors")])
    summary = history.advance([None] * 3)
    assert codes(summary) == ["UpkeepFailed"]
    assert "r1/model.safetensors.manifest.json" in summary.warnings[0].message
    assert history.keys() == history.whole(1, 3, 4) | {"elsewhere/a.safetensors"}


def test_rounds_before_first_round_are_kept(store):
    earlier = History(store, series_of(retention=None))
    earlier.advance([None] * 2)
    history = History(store, series_of(firstRound=3, initialModel={"key": "r2/model.safetensors"}))
    for number in range(3, 7):
        history.commit(number)
    history.maintenance.after(history.progress())
    assert history.keys() == earlier.whole(1, 2, 5, 6)


@pytest.mark.parametrize(
    ("key", "source", "deleted"),
    [
        ("r{round}/model.safetensors", "initial/", {"r1/config.json"}),
        ("r{round}/model.safetensors", "r1/", set()),
        ("r1/{round}.safetensors", "initial/", set()),
    ],
)
def test_only_unshared_config_copies_are_deleted(store, key, source, deleted):
    history = History(store, series_of(output={"key": key, "configFrom": source}))
    for folder in ("initial/", "r1/"):
        history.bucket.put(f"{folder}config.json", b"{}")
        history.bucket.put(f"{folder}vocab.json", folder[0].encode())
    history.commit(1, config=["config.json", "vocab.json"])
    before = history.keys(".json")
    history.advance([None] * 2)
    assert before - history.keys(".json") == deleted


def test_skipped_rounds_do_not_count(store):
    history = History(store, series_of(onRoundFailure="Skip"))
    history.advance([None] * 2)
    for number in (3, 4, 5):
        history.skip(number)
    history.maintenance.after(SeriesProgress(6, 2, 2, (3, 4, 5)))
    assert history.whole(1, 2) <= history.keys()
    history.commit(6)
    history.maintenance.after(history.progress())
    assert history.whole(2, 6) <= history.keys()
    history.advance([None])
    assert history.keys() == history.whole(6, 7)


@pytest.mark.parametrize("restarts", [False, True])
def test_displaced_best_model_is_deleted(store, restarts):
    history = History(store, series_of(best=LOSS))
    history.advance([5, 2, 3, 3, 2])
    assert history.keys() == history.whole(4, 5) | {"r1/model.safetensors"}
    if restarts:
        history.maintenance = history.restarted()
    assert history.advance([1]).best == Best(6, 1, "r5/model.safetensors")
    assert history.keys() == history.whole(5, 6)


@pytest.mark.parametrize(
    ("best", "warnings"),
    [
        (None, []),
        ({"metric": "typo", "mode": "Min"}, ["BestUnavailable"]),
        ({"metric": "loss", "mode": "Max"}, ["BestUnavailable", "BestDirection"]),  # r2 is pruned
    ],
)
def test_best_model_is_kept_without_a_successor(store, best, warnings):
    history = History(store, series_of(best=LOSS))
    history.advance([5, 2, 9, 3, 3])
    assert codes(history.restarted(series_of(best=best)).after(history.progress())) == warnings
    assert history.keys() == history.whole(4, 5) | {"r1/model.safetensors"}


def reported(value, weight, name="loss"):
    return {"metrics": {name: {"mean": value, "count": 1, "weight": weight}}}


def advance_with(history, rounds):
    for fields in rounds:
        history.commit((history.last or 0) + 1, **fields)
        summary = history.maintenance.after(history.progress())
    assert history.restarted().after(history.progress()) == summary
    return summary


@pytest.mark.parametrize(("weight", "best"), [(10, 2), (499, 2), (500, 3)])
def test_less_than_half_the_coverage_does_not_displace_the_best(store, weight, best):
    history = History(store, series_of(best=LOSS))
    rounds = [(0.9, 1000), (0.596, 1000), (0.3, weight), (0.7, 1000), (0.7, 1000), (0.7, 1000)]
    summary = advance_with(history, [reported(*one) for one in rounds])
    assert summary.best.round == best
    assert codes(summary) == ["PartialMetrics"]
    assert history.keys() == history.whole(5, 6) | models(1, 2)


def models(*numbers):
    return {f"r{number}/model.safetensors" for number in numbers}


def advance_with_clients(history, rounds):
    """Commit a round for each mean loss and string of clients, all of which report it."""
    for loss, clients in rounds:
        number = (history.last or 0) + 1
        rows = [history.put(f"r{number}/updates/{name}.safetensors") for name in clients]
        metrics = {"loss": {"mean": loss, "count": len(rows), "weight": 100 * len(rows)}}
        summary = advance_with(history, [{"participants": rows, "metrics": metrics}])
    return summary


@pytest.mark.parametrize(("clients", "kept"), [("abc", [2]), ("ab", [1, 2]), ("abd", [1, 2])])
def test_model_displaced_by_other_clients_is_kept(store, clients, kept):
    history = History(store, series_of(best=LOSS))
    rounds = [(3, "abc"), (0.73, "abc"), (0.3, clients), (2, "abc"), (2, clients), (2, clients)]
    summary = advance_with_clients(history, rounds)
    assert summary.best.model == "r2/model.safetensors"
    assert history.keys("/model.safetensors") == {INITIAL} | models(*kept, 5, 6)
    assert codes(summary) == ["PartialMetrics"] * (1 in kept)
    assert all("r1/model.safetensors" in warning.message for warning in summary.warnings)


def test_displaced_model_is_kept_until_its_own_clients_report_a_better_one(store):
    history = History(store, series_of(best=LOSS))
    rounds = [(3, "abc"), (0.73, "abc"), (0.3, "ab"), (0.2, "ab"), (2, "ab"), (2, "ab")]
    advance_with_clients(history, rounds)
    assert history.keys() == history.whole(5, 6) | models(1, 3)
    summary = advance_with_clients(history, [(0.5, "abc"), (2, "ab"), (2, "ab")])
    assert summary.best.model == "r3/model.safetensors"
    assert history.keys() == history.whole(8, 9) | models(3, 6)


def test_best_model_since_a_client_with_harder_data_joined_is_kept(store):
    history = History(store, series_of(best=LOSS))
    later = [(loss, "abc") for loss in (5, 3, 4, 4, 4)]
    summary = advance_with_clients(history, [(2, "ab"), (1, "ab"), *later])
    assert history.keys("/model.safetensors") == {INITIAL} | models(1, 3, 6, 7)
    assert "r3/model.safetensors" in summary.warnings[0].message


def test_worse_values_of_ever_new_clients_evict_only_each_other(store):
    history = History(store, series_of(best=LOSS))
    later = [(9, name) for name in "cdefghijklm"]
    advance_with_clients(history, [(3, "a"), (2, "a"), (1, "b"), *later])
    latest = range(14 - MAX_RUNNERS_UP, 15)
    assert history.keys("/model.safetensors") == {INITIAL} | models(1, 2, *latest)


def test_retention_frees_space_although_every_round_has_other_clients(store):
    history = History(store, series_of(best=LOSS))
    advance_with_clients(history, [(-index, name) for index, name in enumerate("cdefghijklmn")])
    assert history.keys("/model.safetensors") == {INITIAL} | models(*range(11 - MAX_DISPLACED, 13))


@pytest.mark.parametrize("is_deleted", [False, True])
def test_restored_manifest_is_ranked_without_a_restart(store, is_deleted):
    history = History(store, series_of(best=LOSS, retention=None))
    history.advance([5, 1, 3, 2])
    key = "r2/model.safetensors.manifest.json"
    original = history.bucket.get(key)
    if is_deleted:
        history.bucket.delete([key])
    else:
        history.bucket.put(key, b"{")
    history.maintenance = history.restarted()
    assert history.advance([4]).best.model == "r3/model.safetensors"
    history.bucket.put(key, original)
    summary = history.advance([4])
    assert (summary.best.model, summary.warnings) == ("r1/model.safetensors", ())


def test_early_value_with_little_coverage_yields_but_keeps_its_model(store):
    history = History(store, series_of(best=LOSS))
    rounds = [(0.9, 10), (0.3, 10), (0.596, 1000), (0.7, 1000), (0.7, 1000)]
    summary = advance_with(history, [reported(*one) for one in rounds])
    assert summary.best == Best(3, 0.596, "r2/model.safetensors")
    assert codes(summary) == ["PartialMetrics"]
    assert history.keys() == history.whole(4, 5) | {f"r{n}/model.safetensors" for n in (1, 2)}
    assert advance_with(history, [reported(0.2, 1000)]).warnings == ()
    assert history.keys() == history.whole(5, 6)


@pytest.mark.parametrize(("weights", "count"), [((990, 10), 1), ((10,), 1)])
def test_coverage_is_derived_for_manifests_without_it(weights, count):
    def manifest(mean, weights, count):
        rows = [{"key": f"{weight}.safetensors", "weight": weight} for weight in weights]
        return {"participants": rows, "metrics": {"loss": {"mean": mean, "count": count}}}

    rounds = [(1, manifest(0.596, (990, 10), 2)), (2, manifest(0.3, weights, count))]
    assert best_round(series_of(best=LOSS), rounds) == Best(1, 0.596, INITIAL)


@pytest.mark.parametrize(
    ("mode", "names"),
    [
        ("Min", ["loss", "eval/loss", "dice_loss", "top1_error", "valLoss", "WER"]),
        ("Max", ["accuracy", "val_acc", "valAcc", "mAP@50", "mIoU", "f1", "rougeL", "acc1"]),
        (None, ["score", "power", "accumulated", "heatmap", "lossless"]),
        ("Min", ["hd95", "hausdorff_distance", "assd", "brier_score"]),
        ("Max", ["val_dsc", "nsd", "c_index", "sensitivity", "specificity"]),
        (None, ["neg_log_loss", "neg_mean_absolute_error", "accuracy_drop", "error_free"]),
        (None, ["error_detection_f1", "loss_dice"]),
    ],
)
def test_direction_is_read_from_whole_words(mode, names):
    assert {name: usual_mode(name) for name in names} == dict.fromkeys(names, mode)


def test_doubtful_direction_keeps_both_extremes(store):
    history = History(store, series_of(best={"metric": "accuracy"}))
    assert codes(history.maintenance.after(SeriesProgress(1, None, 0, ()))) == ["BestDirection"]
    values = (0.5, 0.1, 0.6, 0.9, 0.7, 0.7, 0.7)
    summary = advance_with(history, [reported(value, 1, "accuracy") for value in values])
    assert (summary.best.value, codes(summary)) == (0.1, ["BestDirection"])
    assert history.keys() == history.whole(6, 7) | {f"r{n}/model.safetensors" for n in (1, 3)}
    corrected = history.restarted(series_of(best={"metric": "accuracy", "mode": "Max"}))
    assert corrected.after(history.progress()).warnings == ()
    assert history.keys() == history.whole(6, 7) | {"r3/model.safetensors"}


@pytest.mark.parametrize("fix", ["spec", "clients"])
def test_no_model_is_deleted_until_the_metric_is_reported(store, fix):
    history = History(store, series_of(best={"metric": "val_loss"}))
    rounds = [reported(value, 1, "eval_loss") for value in (5, 4, 1, 3)]
    (warning,) = advance_with(history, [*rounds, {}]).warnings
    assert warning.code == "BestUnavailable"
    assert "'eval_loss'" in warning.message
    assert history.keys() == history.whole(4, 5) | {f"r{n}/model.safetensors" for n in (1, 2, 3)}
    if fix == "spec":
        history.restarted(series_of(best={"metric": "eval_loss"})).after(history.progress())
        assert history.keys() == history.whole(4, 5) | {"r2/model.safetensors"}
    else:
        advance_with(history, [reported(1, 1, "val_loss")])
        assert history.keys() == history.whole(5, 6)


def test_retention_works_without_access_to_the_prefix_record(store):
    def deny(_operation, key):
        if key.endswith(OWNER_SUFFIX):
            raise StoreRefused("AccessDenied")

    history = History(store, series_of())
    store.before = deny
    claim_prefix(history.series, history.bucket, 1, None)
    assert history.advance([None] * 3).warnings == ()
    assert history.keys() == history.whole(2, 3)


def test_best_names_the_model_before_skipped_rounds(store):
    history = History(store, series_of(method="FedAvg", best=LOSS))
    assert history.advance([5]).best == Best(1, 5, INITIAL)
    history.skip(2)
    history.commit(3, 4)
    assert history.maintenance.after(history.progress()).best == Best(3, 4, "r1/model.safetensors")
    history.commit(5, 1)  # round 4's manifest was deleted, so round 5's model is unknown
    assert history.maintenance.after(history.progress()).best.round == 3


def test_best_needs_a_model_and_prefers_the_earliest():
    series = series_of(method="FedAvg", initialModel=None, best=LOSS | {"mode": "Max"})
    rounds = [
        (n, {"metrics": {"loss": {"mean": v, "count": 1}}}) for n, v in enumerate([9, 2, 7, 7], 1)
    ]
    assert best_round(series, rounds) == Best(3, 7, "r2/model.safetensors")


@pytest.mark.parametrize("row", [1, {}, {"mean": "1"}, {"mean": True}, {"mean": 10**400}])
def test_malformed_metric_never_reaches_the_ranking(row):
    row = row | {"count": 2} if isinstance(row, dict) else row
    with pytest.raises(DocumentError) as caught:
        Manifest.from_outcome(
            json.dumps({"outcome": "Succeeded", "metrics": {"bad": row}}).encode()
        )
    assert caught.value.path[:2] == ("metrics", "bad")


@pytest.mark.parametrize("has_ended", [False, True])
def test_late_update_is_deleted(store, has_ended):
    history = History(store, series_of())
    history.advance([None] * 5)
    history.put("r1/updates/late.safetensors")
    if has_ended:
        history.maintenance.after(history.progress(has_ended=True))
    else:
        history.advance([None] * 2)
    assert history.keys() == history.whole(history.last - 1, history.last)


def test_backlog_is_pruned_in_batches(store):
    history = History(store, series_of())
    batch = DEFAULT_LIMITS.prune_batch
    for number in range(1, batch + 6):
        history.commit(number)
    history.maintenance.after(history.progress())
    assert history.keys() == history.whole(1, 2, 3, batch + 4, batch + 5)
    history.maintenance.after(history.progress())
    assert history.keys() == history.whole(batch + 4, batch + 5)


def test_nothing_is_pruned_if_newest_model_is_missing(store):
    history = History(store, series_of())
    for number in (1, 2, 3):
        history.commit(number)
    history.bucket.delete(["r3/model.safetensors"])
    history.maintenance.after(history.progress())
    assert history.whole(1, 2) <= history.keys()


def test_rerun_round_is_not_pruned(store):
    history = History(store, series_of(best=LOSS))
    history.advance([3, 2, 1])
    history.last = None
    history.commit(1, 7, committed=2000)
    assert not is_pruned(history.bucket, "r1/model.safetensors")
    assert history.maintenance.after(history.progress()).best == Best(1, 7, INITIAL)


@pytest.mark.parametrize("error", [StoreRefused("AccessDenied"), StoreUnreachable("timed out")])
def test_failed_deletion_warns_and_is_retried(store, error):
    def deny(operation, _key):
        if operation == "delete":
            raise error

    history = History(store, series_of())
    store.before = deny
    summary = history.advance([4, 3, 2, 1])
    assert (codes(summary), summary.metrics) == (["UpkeepFailed"], {"loss": 1})
    assert str(error) in summary.warnings[0].message
    store.before = lambda *_: None
    assert history.advance([1]).warnings == ()
    assert history.keys() == history.whole(4, 5)


@pytest.mark.parametrize("error", [StoreRefused("AccessDenied"), StoreUnreachable("timed out")])
def test_finished_series_says_how_to_retry_a_failed_deletion(store, error):
    def deny(operation, _key):
        if operation == "delete":
            raise error

    history = History(store, series_of(rounds=3))
    history.advance([3, 2])
    history.commit(3)
    store.before = deny
    ended = history.progress(has_ended=True)
    [warning] = history.maintenance.after(ended).warnings
    assert "will retry" not in warning.message
    assert "repeat run" in warning.message
    store.before = lambda *_: None
    assert history.restarted().after(ended).warnings == ()
    assert history.keys() == history.whole(2, 3)


def test_requests_per_round_are_constant(store):
    history, requests, counts = History(store, series_of(best=LOSS)), [], []
    store.before = lambda *request: requests.append(request)
    for number in range(1, 81):
        history.commit(number, 1)
        requests.clear()
        history.maintenance.after(history.progress())
        counts.append(len(requests))
        history.maintenance.after(history.progress())
        assert len(requests) == counts[-1]
    assert set(counts[66:]) == {max(counts)}


def with_backlog(store):
    """Return a series in which round 1's model was the best, and round 3's has displaced it."""
    store.buckets.clear()
    history = History(store, series_of(best=LOSS))
    history.advance([5, 2, 3])
    for number, loss in ((4, 1), (5, 3), (6, 3)):
        history.commit(number, loss)
    return history, history.whole(5, 6) | {"r3/model.safetensors"}


def interrupt_every_request(store, moment, interruption):
    """Run maintenance once per request, interrupted at that request, and finish in a new process."""
    for at in range(1, 200):
        history, expected = with_backlog(store)
        seen = []

        def hook(*request, at=at, seen=seen, history=history):
            seen.append(request)
            if len(seen) == at:
                interruption(history)

        setattr(store, moment, hook)
        try:
            history.maintenance.after(history.progress())
        except Crash:
            assert expected <= history.keys()
        setattr(store, moment, lambda *_: None)
        if len(seen) < at:
            assert at > 20
            return
        for number in range(1, 5):
            if not history.whole(number) <= history.keys():
                assert is_pruned(history.bucket, f"r{number}/model.safetensors")
        yield history, expected
    pytest.fail("maintenance makes too many requests")


@pytest.mark.parametrize("moment", ["before", "after"])
def test_crash_at_every_request(store, moment):
    def crash(_history):
        raise Crash

    for history, expected in interrupt_every_request(store, moment, crash):
        assert history.restarted().after(history.progress()).warnings == ()
        assert history.keys() == expected
        assert len(history.keys(".manifest.json")) == 6


def test_second_runner_overtakes_at_every_request(store):
    def overtake(history):
        for number, loss in ((7, 0.5), (8, 3), (9, 3)):
            history.commit(number, loss)
        history.restarted().after(history.progress())

    for history, _ in interrupt_every_request(store, "before", overtake):
        assert history.keys() == history.whole(8, 9) | {"r6/model.safetensors"}


def without_updates(history, *numbers):
    """Return the files of these rounds that ``retention.updates`` never deletes."""
    return {key for key in history.whole(*numbers) if "/updates/" not in key}


def test_updates_expire_alone_and_skipped_rounds_do_not_count(store):
    history = History(store, series_of(retention={"updates": 2}))
    history.advance([None])
    history.skip(2)
    history.commit(3)
    history.skip(4)
    history.commit(5)
    history.maintenance.after(history.progress())
    recent = history.whole(3, 5) | {"r4/updates/a.safetensors"}
    assert history.keys() == recent | without_updates(history, 1)
    assert are_updates_pruned(history.bucket, "r1/model.safetensors")
    assert not are_updates_pruned(history.bucket, "r3/model.safetensors")
    assert not is_pruned(history.bucket, "r1/model.safetensors")


def test_updates_of_a_foreign_manifest_are_reported_and_kept(store):
    history = History(store, series_of(retention={"updates": 1}))
    history.commit(1, participants=[history.put("elsewhere/a.safetensors")])
    assert codes(history.advance([None] * 2)) == ["UpkeepFailed"]
    assert history.whole(1) <= history.keys()


def test_updates_expire_before_their_rounds(store):
    history = History(store, series_of(retention={"rounds": 3, "updates": 1}))
    history.advance([None] * 2)
    assert history.keys() == history.whole(2) | without_updates(history, 1)
    history.advance([None] * 3)
    assert history.keys() == history.whole(5) | without_updates(history, 3, 4)


def test_update_that_arrives_after_pruning_is_deleted(store):
    history = History(store, series_of(retention={"updates": 1}))
    history.advance([None] * 2)
    history.put("r1/updates/late.safetensors")
    history.advance([None])
    assert history.keys() == history.whole(3) | without_updates(history, 1, 2)


def test_updates_stay_while_the_newest_model_is_missing(store):
    history = History(store, series_of(retention={"updates": 1}))
    history.commit(1)
    history.commit(2)
    history.bucket.delete(["r2/model.safetensors"])
    history.maintenance.after(history.progress())
    assert history.whole(1) <= history.keys()


MODEL = "r1/model.safetensors"
POINTER = {"bucket": "federation", "key": "latest.json"}
LATE = {"lateUpdates": {"maxStaleness": 1}, "members": [{"name": "a"}, {"name": "b"}]}


def prune(history, number=1, *, has_lost=True, **kept):
    """Prune one round, whether or not it has expired."""
    bucket = history.bucket
    pruner = Pruner(history.series, bucket, bucket, bucket, PendingWrites(bucket))
    return pruner.prune(number, KeptModels(**kept), lambda _number: has_lost)


def test_markers_of_an_earlier_run_do_not_describe_the_next(store):
    history = History(store, series_of(retention={"rounds": 2, "updates": 1}))
    history.advance([None] * 3)
    assert is_commit_pruned(history.bucket, MODEL, 1001)
    assert are_updates_pruned(history.bucket, MODEL)
    history.last = None
    history.commit(1, committed=2000)
    assert not is_commit_pruned(history.bucket, MODEL, 2000)
    assert not are_updates_pruned(history.bucket, MODEL)
    prune(history)
    assert is_pruned(history.bucket, MODEL)


@pytest.mark.parametrize("former", [True, False])
def test_former_best_model_is_kept_while_no_model_is_the_best(store, former):
    history = History(store, series_of())
    history.commit(1)
    prune(history, keys=frozenset({MODEL}))
    assert prune(history, former=former) is former
    assert (MODEL in history.keys("")) is former


def test_former_best_model_is_kept_if_its_evaluations_are_now_ignored(store):
    history = History(store, series_of(pointer=POINTER))
    history.commit(1)
    history.put(record_key(POINTER["key"], 1))
    prune(history, keys=frozenset({MODEL}))
    assert prune(history, former=False)


def test_nothing_is_deleted_while_a_models_loss_is_in_doubt(store):
    history = History(store, series_of())
    history.commit(1)
    with pytest.raises(RankingInDoubt):
        prune(history, has_lost=False)
    assert history.keys() == history.whole(1)


def test_model_that_the_pointer_still_offers_is_kept(store):
    history = History(store, series_of(best=LOSS))
    for number, loss in enumerate([5.0, 4.0, 3.0, 2.0], 1):
        history.commit(number, loss)
    history.maintenance.after(history.progress(), offered=MODEL)
    assert history.keys() == history.whole(3, 4) | {MODEL}


@pytest.mark.parametrize("field", ["state", "patch", "output", "participants"])
def test_manifest_cannot_have_other_files_deleted(store, field):
    history = History(store, series_of())
    other = history.put("other.safetensors")
    named = {"state": [other | {"name": "m"}], "participants": []}.get(field, other)
    history.commit(1, **{field: named})
    summary = history.advance([None] * 2)
    assert "other.safetensors" in history.keys("")
    is_foreign = field in ("output", "participants")
    assert codes(summary) == ["UpkeepFailed"] * is_foreign


def test_files_that_only_resemble_expired_updates_are_kept(store):
    history = History(store, series_of())
    output = "r1/updates/output.safetensors"
    keys = [output, f"{output}.manifest.json", "r1/updates/replaced.pt"]
    history.commit(1, rejected=[history.put(key) | {"reason": "invalid"} for key in keys])
    history.bucket.put("r1/updates/replaced.pt", b"another file")
    prune(history)
    assert {key for key in history.keys("") if key.startswith("r1/updates/")} == set(keys)


def test_updates_that_feed_another_series_are_kept(store):
    history = History(store, series_of())
    other = series_of(output={"key": "other{round}/model.safetensors"})
    claim_prefix(other, history.bucket, 1, None)
    history.advance([None] * 3)
    assert history.keys() & history.whole(1) == {
        INITIAL,
        "r1/updates/a.safetensors",
        "r1/updates/b.safetensors",
    }


def test_only_reports_expire_among_a_models_evaluations(store):
    history = History(store, series_of(pointer=POINTER, evaluation={}, members=LATE["members"]))
    history.commit(1)
    prefix = history.series.evaluations_prefix(1)
    history.put(f"{prefix}a.json")
    history.put(f"{prefix}notes.txt")
    prune(history)
    assert [info.key for info in history.bucket.list(prefix)] == [f"{prefix}notes.txt"]


def test_late_series_marks_its_first_round_and_spares_the_prefix_before_it(store):
    series = series_of(pointer=POINTER, retention={"updates": 1}, **LATE)
    history = History(store, series)
    history.put("r0/updates/a.safetensors")
    history.advance([None] * 2)
    assert history.keys() == history.whole(1, 2) | {"r0/updates/a.safetensors"}
    assert are_updates_pruned(history.bucket, MODEL)


@pytest.mark.parametrize(
    ("name", "initial"),
    [
        ("config.json", "r1/initial.safetensors"),
        ("other.safetensors", INITIAL),
        ("other.manifest.json", INITIAL),
    ],
)
def test_copy_is_kept_unless_it_is_a_config_file_of_that_model_alone(store, name, initial):
    series = series_of(output={"configFrom": "config/"}, initialModel={"key": initial})
    history = History(store, series)
    for folder in ("config/", "r1/"):
        history.bucket.put(folder + name, b"{}")
    history.commit(1, config=[name])
    prune(history)
    assert f"r1/{name}" in history.keys("")


def test_nothing_is_pruned_if_newest_manifest_is_missing(store):
    history = History(store, series_of())
    for number in (1, 2, 3, 4):
        history.commit(number)
    history.bucket.delete(["r4/model.safetensors.manifest.json"])
    history.maintenance.after(history.progress())
    assert history.keys() == history.whole(1, 2, 3, 4)


@pytest.mark.parametrize("queued", ["to_prune", "to_recheck", "with_model", "failed"])
def test_queued_round_is_spared_once_more_rounds_are_kept(queued):
    pruned = []

    def record(number, *_arguments):
        pruned.append(number)
        if queued == "failed":
            raise StoreRefused("denied")

    pruner = SimpleNamespace(prune=record, has_updates=lambda _number: True)
    queue = PruneQueue(series_of(), pruner, bool, batch=20)
    if queued == "failed":
        queue.expire(2, has_ended=False)
        queue.prune()
        pruned.clear()
    else:
        queue.restore(queue.state() | {"next": 2, queued: to_spans({1})})
    queue.prune()  # a summary alone does not show that a round has expired
    queue.expire(1, has_ended=False)
    queue.keep(KeptModels(former=False))
    queue.prune()
    assert pruned == []


def test_discarded_round_does_not_count_among_the_kept_ones(store):
    history = History(store, series_of())
    for number in (1, 2, 3):
        history.commit(number)
    restarts = Restarts((Restart(3, 1, discarded=(2,)),))
    history.restarted(replace(history.series, restarts=restarts)).after(history.progress())
    assert history.whole(1, 3) <= history.keys()


def test_retention_starts_over_if_rounds_run_again(store):
    history = History(store, series_of())
    history.advance([3.0] * 4)
    history.last = None
    assert history.advance([7.0]).metrics == {"loss": 7.0}


@pytest.mark.parametrize("changes", [{"best": LOSS}, {"retention": {"rounds": 4, "updates": 1}}])
def test_pruning_waits_until_enough_of_the_history_is_read(store, changes):
    history = History(store, series_of(**changes))
    for number in range(1, 9):
        history.commit(number, 10.0 - number)
    limits = replace(DEFAULT_LIMITS, first_piece=2, piece=2)
    maintenance = Maintenance(history.series, history.bucket, history.bucket, limits=limits)
    maintenance.after(history.progress())
    assert history.keys() == history.whole(*range(1, 9))
    while maintenance.has_backlog:
        maintenance.after(history.progress())
    assert MODEL not in history.keys("")
