"""Resume a series after its objects have expired or its spec has changed."""

import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.resumed_series import FROM_SECOND, STRICT, keep_records, manifest, run
from support.round_kit import keys_under, tensors
from support.series_kit import POINTER, fill, pointer, series, typed
from support.server_step_rounds import loaded, put
from support.snapshots import restore, snapshot

from gradsharding._coordinator.series.history import committed, round_spec
from gradsharding._coordinator.series.outcomes import RoundOutcomes
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.ranking.value import Best
from gradsharding.api.series import parse_series
from gradsharding.errors import ResourceError, StoreRefused
from gradsharding.formats.metadata.metrics import METRICS, encoded

TEMPLATE = series()["spec"]["template"]
FASTER = {"aggregation": {"method": "FedAdam", "serverLearningRate": 0.5}}
with_and_without_records = pytest.mark.parametrize("has_records", [True, False])


@pytest.fixture
def bucket():
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        fill(bucket, rounds=(1, 2, 3, 4))
        yield bucket


@pytest.fixture(scope="module")
def snapshots():
    """The bucket after each of the first three rounds, which run only once for all tests."""
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        fill(bucket, rounds=(1, 2, 3, 4))
        contents = {}
        for rounds in (1, 2, 3):
            run(bucket, rounds=rounds)
            contents[rounds] = snapshot(bucket)
    return contents


@pytest.fixture
def start_after(bucket, snapshots):
    """Return a function that leaves the bucket as a finished series of so many rounds does."""
    return lambda rounds: restore(bucket, snapshots[rounds])


def rate(bucket, number):
    return manifest(bucket, number)["method"]["parameters"]["serverLearningRate"]


def expire(bucket, *prefixes):
    bucket.delete([key for prefix in prefixes for key in keys_under(bucket, f"digits/{prefix}")])


def interrupt_after_plan(bucket, **changes):
    def stop(op, key):
        if key.endswith("/1/plan.json") and op == "put_new":
            raise StoreRefused("interrupted", "AccessDenied")

    bucket.store.after = stop
    with pytest.raises(StoreRefused):
        run(bucket, **changes)
    bucket.store.after = lambda _op, _key: None


@with_and_without_records
def test_resumes_after_early_objects_expire(bucket, start_after, has_records):
    start_after(rounds=3)
    keep_records(bucket, has_records)
    expire(bucket, "0.safetensors", "1/", "2/")
    bucket.delete([POINTER])
    end = run(bucket, rounds=4)
    assert [result.round for result in end.rounds] == [4]
    assert end.progress == SeriesProgress(None, 4, 4, ())
    assert manifest(bucket, 4)["base"]["key"] == "digits/3/model.safetensors"
    assert end.standing.warnings == ()


def test_requests_do_not_depend_on_round_count(bucket, start_after):
    start_after(rounds=2)
    expire(bucket, "1/")
    requests, counts = [], []
    bucket.store.before = lambda op, key: requests.append((op, key))
    for rounds in (4, 1_000_000):  # the last round has no successor whose record could be read
        requests.clear()
        progress = RoundOutcomes(parse_series(series(rounds=rounds)), bucket).progress(None)
        assert progress == SeriesProgress(3, 2, 2, ())
        counts.append(len(requests))
    assert counts[0] == counts[1]


def test_skipped_rounds_outlive_their_folders(bucket):
    fill(bucket, spoil=[2])
    run(bucket, template=STRICT, onRoundFailure="Skip")
    expire(bucket, "1/", "2/")
    assert run(bucket, template=STRICT).progress == SeriesProgress(None, 3, 2, (2,))


def test_round_skipped_under_old_spec_stays_skipped(bucket):
    fill(bucket, spoil=[2])
    run(bucket, rounds=2, template=STRICT, onRoundFailure="Skip")
    end = run(bucket, template=FASTER, onRoundFailure="Skip")
    assert ([result.round for result in end.rounds], end.progress.skipped) == ([3], (2,))


@with_and_without_records
def test_replaced_initial_model_is_reported(bucket, start_after, has_records):
    start_after(rounds=2)
    keep_records(bucket, has_records)
    put(bucket, "digits/0.safetensors", typed(tensors(99)))
    (warning,) = run(bucket).standing.warnings
    assert warning.code == "InitialModelReplaced"
    assert "digits/0.safetensors" in warning.message


@with_and_without_records
def test_changed_hyperparameters_keep_optimizer_state(bucket, start_after, has_records):
    start_after(rounds=1)
    keep_records(bucket, has_records)
    run(bucket, rounds=2, template=FASTER)
    assert (rate(bucket, 1), rate(bucket, 2)) == (0.05, 0.5)
    momentum = manifest(bucket, 2)["state_before"]["momentum"]
    assert momentum["key"] == "digits/1/state/momentum.safetensors"
    changed = parse_series(series(template=FASTER))
    digests = {number: one.spec_digest for number, one in committed(changed, bucket)}
    assert digests == {number: round_spec(changed, bucket, number).digest() for number in (1, 2)}
    assert round_spec(changed, bucket, 3) == changed.round(3, 2)


@with_and_without_records
def test_respelled_endpoint_resumes(bucket, has_records):
    run(bucket, rounds=1, template={"store": {"endpoint": "http://store.svc:9000"}})
    keep_records(bucket, has_records)
    end = run(bucket, rounds=2, template={"store": {"endpoint": "http://store.svc.local:9000"}})
    assert [result.round for result in end.rounds] == [2]


@with_and_without_records
def test_planned_round_finishes_under_old_spec(bucket, start_after, has_records):
    start_after(rounds=1)
    interrupt_after_plan(bucket)
    keep_records(bucket, has_records)
    run(bucket, template=FASTER)
    assert [rate(bucket, number) for number in (1, 2, 3)] == [0.05, 0.05, 0.5]


@with_and_without_records
@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"template": {"aggregation": {"method": "FedYogi"}}}, "aggregation.method"),
        ({"template": {"updates": TEMPLATE["updates"] | {"prefix": "b/{round}/"}}}, "prefix"),
        ({"template": {"updates": TEMPLATE["updates"] | {"content": "Deltas"}}}, "content"),
        ({"template": {"output": TEMPLATE["output"] | {"statePrefix": "s/{round}/"}}}, "state"),
        ({"initialModel": {"key": "other.safetensors"}}, "initialModel.key"),
    ],
)
def test_changed_immutable_field_is_named(bucket, start_after, has_records, changes, field):
    start_after(rounds=2)
    keep_records(bucket, has_records)
    with pytest.raises(ResourceError, match=rf"spec\.[\w.]*{field}"):
        run(bucket, **changes)


def test_other_series_with_same_outputs_is_rejected(bucket, start_after):
    start_after(rounds=1)
    with pytest.raises(ResourceError, match=r"digits/1/model\.safetensors.*'digits'"):
        run(bucket, name="other", template=FASTER, pointer=None)


def test_first_round_continues_earlier_output_and_state(bucket):
    run(bucket)
    uninterrupted = loaded(bucket, "digits/3/model.safetensors")
    assert run(bucket, rounds=1, **FROM_SECOND).progress == SeriesProgress(None, 3, 1, ())
    expire(bucket, "3/model", "3/state/")
    assert [result.round for result in run(bucket, rounds=1, **FROM_SECOND).rounds] == [3]
    assert loaded(bucket, "digits/3/model.safetensors") == uninterrupted
    assert [result.round for result in run(bucket, rounds=2, **FROM_SECOND).rounds] == [4]


def test_first_round_with_other_method_starts_from_zero_state(bucket, start_after):
    start_after(rounds=2)
    run(bucket, rounds=1, template={"aggregation": {"method": "FedYogi"}}, **FROM_SECOND)
    assert manifest(bucket, 3)["state_before"] == {}


def test_config_is_published_and_outlives_initial_folder(bucket):
    put(bucket, "digits/0/model.safetensors", typed(tensors(0)))
    bucket.put("digits/0/config.json", b"{}")
    changes = {
        "initialModel": {"key": "digits/0/model.safetensors"},
        "template": {"output": TEMPLATE["output"] | {"configFrom": "digits/0/"}},
    }
    interrupt_after_plan(bucket, **changes)
    assert pointer(bucket).config == ("config.json",)
    run(bucket, rounds=1, **changes)
    assert pointer(bucket).config == ()
    expire(bucket, "0/")
    run(bucket, rounds=2, **changes)
    assert manifest(bucket, 2)["config"] == ["config.json"]


def test_end_has_metrics_and_best(bucket):
    for number, loss in ((1, 1.0), (2, 0.25), (3, 0.5)):
        for client in range(3):
            metadata = {"num_examples": "10", METRICS: encoded({"loss": loss})}
            body = safetensors.numpy.save(tensors(10 * number + client), metadata=metadata)
            bucket.put(f"digits/{number}/updates/{client}.safetensors", body)
    standing = run(bucket, best={"metric": "loss", "mode": "Min"}).standing
    assert standing.metrics == {"loss": 0.5}
    assert standing.best == Best(2, 0.25, "digits/1/model.safetensors")
