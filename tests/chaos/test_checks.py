"""The checks pass for a correct series, and fail for each kind of damage."""

import copy
import json
from dataclasses import replace

import pytest
import safetensors.numpy
from chaos import checks
from chaos.history import MANIFEST_SUFFIX, Version
from support import round_kit
from support.e2e.training import CLIENTS, POINTER, initial_model, model_key, train
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore

ROUNDS = 3
MODEL, MANIFEST = model_key(2), model_key(2) + MANIFEST_SUFFIX
VARIANCE = checks.state_keys(2)["variance"]


def run_round(bucket, number):
    model = safetensors.numpy.load(bucket.get(model_key(number - 1)))
    for client, key in enumerate(checks.update_keys(number)):
        round_kit.upload(bucket, key, train(model, number, client), prefix="")
    aggregation = {"method": "FedAdam", "base": {"key": model_key(number - 1)}}
    if number > 1:
        aggregation["state"] = {"prefix": f"training/{number - 1}/state/"}
    spec = round_kit.spec(
        updates_prefix=f"training/{number}/updates/",
        updates_maxCount=CLIENTS,
        aggregation=aggregation,
        output_key=model_key(number),
        output_statePrefix=f"training/{number}/state/",
    )
    round_ = round_kit.make_round(bucket, f"uid-{number}", spec=spec)
    round_kit.run(round_, InlinePlatform(bucket.origin))


def pointer(bucket, number, state):
    key = model_key(number if state == "Finished" else number - 1)
    model = {"key": key, "etag": bucket.stat(key).etag}
    return Version(f"{number}-{state}", "etag", {"round": number, "state": state, "model": model})


@pytest.fixture(scope="module")
def series():
    with MemoryStore(versioned=True) as store:
        bucket = store.bucket("federation")
        bucket.put(model_key(0), safetensors.numpy.save(initial_model(0.01)))
        for number in range(1, ROUNDS + 1):
            run_round(bucket, number)
        yield bucket


@pytest.fixture
def bucket(series):
    """The finished series; changes are undone after the test."""
    objects = series.store.content(series.name).objects
    original = dict(objects)
    yield series
    objects.clear()
    objects.update(original)


@pytest.fixture
def history(bucket):
    found = {POINTER: []}
    for info in map(bucket.stat, round_kit.keys_under(bucket, "")):
        document = json.loads(bucket.get(info.key)) if info.key.endswith(".json") else None
        found[info.key] = [Version(info.version_id, info.etag.strip('"'), document)]
    for number in range(1, ROUNDS + 1):
        found[POINTER] += [pointer(bucket, number, state) for state in checks.STATES[:2]]
    found[POINTER].append(pointer(bucket, ROUNDS, "Finished"))
    return found


def only(violations):
    (violation,) = violations
    return violation


def test_correct_series_passes(bucket, history):
    history[MANIFEST] *= 2  # a retried request
    assert list(checks.check_outputs(bucket, ROUNDS)) == []
    for check in (checks.check_commits, checks.check_chain, checks.check_pointer):
        assert list(check(history, ROUNDS)) == []


@pytest.mark.parametrize("key", [model_key(ROUNDS), checks.state_keys(ROUNDS)["variance"]])
def test_outputs_detect_flipped_bit(bucket, key):
    content = bucket.store.content(bucket.name)
    stored = content.objects[key]
    damaged = replace(
        stored, body=stored.body[:-4] + bytes([stored.body[-4] ^ 1]) + stored.body[-3:]
    )
    content.objects[key] = content.versions[key, stored.version_id] = damaged
    try:
        assert "round 3 differs" in only(checks.check_outputs(bucket, ROUNDS))
    finally:
        content.versions[key, stored.version_id] = stored


def test_outputs_detect_missing_manifest(bucket):
    bucket.delete([MANIFEST])
    assert "round 2 cannot be verified" in only(checks.check_outputs(bucket, ROUNDS))


@pytest.mark.parametrize("key", [MODEL, MANIFEST])
def test_commits_detect_skipped_round(history, key):
    del history[key]
    assert "round 2 was skipped" in only(checks.check_commits(history, ROUNDS))


@pytest.mark.parametrize(
    ("key", "version", "expected"),
    [
        (MODEL, Version("again", "other"), "written 2 times"),
        (MODEL, Version("marker", None), "deleted"),
        (VARIANCE, Version("again", "other"), VARIANCE),
    ],
)
def test_commits_detect_later_write(history, key, version, expected):
    history[key].append(version)
    assert expected in only(checks.check_commits(history, ROUNDS))


def test_commits_detect_second_manifest(history):
    second = copy.deepcopy(history[MANIFEST][0])
    second.document["round"] = "other-uid"
    history[MANIFEST].append(second)
    assert "different commits" in only(checks.check_commits(history, ROUNDS))


def test_commits_detect_dropped_update(history):
    history[MANIFEST][0].document["participants"].pop()
    assert "round 2 did not aggregate" in only(checks.check_commits(history, ROUNDS))


def test_commits_detect_extra_round(history):
    assert "round 3 ran after" in only(checks.check_commits(history, ROUNDS - 1))


@pytest.mark.parametrize(("field", "count"), [("base", 1), ("state_before", 2)])
def test_chain_detects_older_input(history, field, count):
    last = history[model_key(3) + MANIFEST_SUFFIX][0].document
    last[field] = history[MANIFEST][0].document[field]
    violations = list(checks.check_chain(history, ROUNDS))
    assert [violation[:21] for violation in violations] == ["round 3 did not start"] * count


def test_chain_detects_reset_state(history):
    del history[MANIFEST][0].document["state_before"]["momentum"]
    assert "momentum of round 1" in only(checks.check_chain(history, ROUNDS))


def test_chain_detects_replaced_input(history):
    history[VARIANCE].append(replace(history[VARIANCE][0], id="again"))
    assert "variance of round 2" in only(checks.check_chain(history, ROUNDS))


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ([0, 1, 2, 1, 3, 4, 5, 6], "from round 2 Collecting to round 1 Aggregating"),
        ([0, 1, 0, 2, 3, 4, 5, 6], "from round 1 Aggregating to round 1 Collecting"),
        ([0, 1, 4, 5, 6], "never announced round 2"),
        ([0, 1, 2, 3, 4, 5], "ended at round 3 Aggregating"),
        ([], "missing"),
    ],
)
def test_pointer_detects_wrong_sequence(history, order, expected):
    history[POINTER] = [history[POINTER][index] for index in order]
    assert expected in only(checks.check_pointer(history, ROUNDS))


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"state": "Failed"}, "Failed"),
        ({"model": {"key": model_key(1), "etag": "other"}}, "wrong model at round 2"),
    ],
)
def test_pointer_detects_wrong_content(history, change, expected):
    history[POINTER][2].document.update(change)
    assert expected in only(checks.check_pointer(history, ROUNDS))


@pytest.mark.parametrize(
    ("state", "index", "violations"),
    [
        pytest.param("Aggregating", 4, 0, id="closed"),
        pytest.param("Aggregating", 3, 1, id="taken-back"),
        pytest.param("Collecting", 3, 1, id="open"),
    ],
)
def test_only_a_closed_round_may_offer_its_own_model(bucket, history, state, index, violations):
    with_own_model = pointer(bucket, 2, "Finished")
    with_own_model.document["state"] = state
    history[POINTER].insert(index, with_own_model)
    assert len(list(checks.check_pointer(history, ROUNDS))) == violations
