"""Run the scenario's series without a cluster or faults, so that its checks stay current."""

import json
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from chaos import checks, leftovers, page, scenario
from chaos.leftovers import Leftover, find_leftovers, wait_for_cleanup
from chaos.options import parse_options, repeating_arguments
from chaos.schedule import schedule
from chaos.sites import build_series, sites_of
from support.e2e.federation import Store
from support.e2e.training import POINTER, invite_members, model_key, upload_initial_model
from support.unpinned_series import begin_unpinned

from gradsharding import sdk

ROUNDS = 2
RECORD = f"{model_key(2)}.round/uid/1/shards/0/1.json"


def run_series(seaweedfs, folder, is_secure):
    """Run a series with invited sites; return its ``Federation``."""
    keys = seaweedfs.access_key, seaweedfs.secret_key
    federation = Store(seaweedfs.endpoint, keys, seaweedfs.region).federation()
    upload_initial_model(federation, 0.01)
    series = build_series(federation, ROUNDS, {"shards": 1}, is_secure)
    begin_unpinned(federation.bucket, series)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
        patch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
        invitations = invite_members(series, folder)
        with sites_of(series, federation, invitations) as clients:
            sdk.run_series(series)
    assert clients.errors == []
    return federation


@pytest.fixture(scope="module")
def bucket(seaweedfs, tmp_path_factory):
    """The bucket of a finished series."""
    federation = run_series(seaweedfs, tmp_path_factory.mktemp("invitations"), is_secure=False)
    yield federation.bucket
    federation.remove()


@pytest.fixture
def leave(bucket):
    """Return a function that stores an object until the test ends."""
    keys = []

    def put(key):
        keys.append(key)
        bucket.put(key, b"{}")

    yield put
    bucket.delete(keys)


def test_finished_series_leaves_nothing_unexpected(bucket):
    assert scenario.read_position(bucket) is None
    assert find_leftovers(bucket, ROUNDS) == []
    assert list(checks.check_outputs(bucket, ROUNDS)) == []


def test_secure_series_is_exact_and_leaves_only_its_transcripts(seaweedfs, tmp_path, request):
    federation = run_series(seaweedfs, tmp_path, is_secure=True)
    request.addfinalizer(federation.remove)
    assert federation.document(model_key(ROUNDS))["secure"]
    assert list(checks.check_outputs(federation.bucket, ROUNDS)) == []
    assert find_leftovers(federation.bucket, ROUNDS, is_secure=True) == []
    assert find_leftovers(federation.bucket, ROUNDS, is_secure=False) != []


@pytest.mark.parametrize(
    ("key", "is_swept", "is_late_record"),
    [
        (RECORD, True, True),
        (f"{model_key(2)}.round/uid/1/plan.json", True, False),
        (f"{model_key(ROUNDS + 1)}.series.json", False, False),
        ("training/1/shards/stray.json", False, False),
    ],
)
def test_unexpected_object_is_found(bucket, leave, key, is_swept, is_late_record):
    leave(key)
    (found,) = find_leftovers(bucket, ROUNDS)
    assert key in found.message
    assert (found.is_swept, found.is_late_record) == (is_swept, is_late_record)


@pytest.mark.parametrize("member", ["client-1", "stranger"])
def test_surplus_access_document_is_found_without_its_key(bucket, leave, member):
    token = "a" * 32
    leave(f"{POINTER}.access/{member}/.{token}.json")
    (found,) = find_leftovers(bucket, ROUNDS)
    assert member in found.message
    assert token not in found.message


@pytest.mark.parametrize(
    ("key", "is_swept"),
    [
        (model_key(2), True),
        (checks.state_keys(2)["variance"], True),
        (checks.update_keys(2)[0], False),
    ],
)
def test_open_upload_is_found(bucket, key, is_swept):
    upload = bucket.create_upload(key)
    try:
        (found,) = find_leftovers(bucket, ROUNDS)
    finally:
        bucket.abort_upload(key, upload)
    assert f"uploads of {key}" in found.message
    assert found.is_swept == is_swept


def test_skipping_the_sweep_counts_late_records(bucket, leave):
    leave(RECORD)
    options = parse_options([f"--rounds={ROUNDS}", "--skip-sweep"])
    assert scenario.check_cleanup(bucket, options) == ([], 1)


def test_late_record_from_before_a_restore_is_counted(bucket, leave):
    leave(f"{model_key(1)}.round/uid/1/shards/0/1.json")
    options = parse_options([f"--rounds={ROUNDS}"])
    assert scenario.check_cleanup(bucket, options, restored_round=2) == ([], 1)


@pytest.mark.parametrize(
    ("left", "seconds"),
    [
        ([], 0),
        ([Leftover("record", is_swept=True)], leftovers.SWEEP_SECONDS),
        ([Leftover("record", is_swept=True), Leftover("stray")], leftovers.CLEANUP_SECONDS),
    ],
)
def test_only_swept_leftovers_get_the_long_wait(left, seconds):
    sleeps = []
    assert wait_for_cleanup(lambda: left, print, partial(sum, sleeps), sleeps.append) == left
    assert sum(sleeps) == seconds


def test_publishing_adds_a_run_or_replaces_its_earlier_result(bucket, tmp_path):
    keys = [f"{model_key(number)}.manifest.json" for number in range(1, ROUNDS + 1)]
    history = {key: [SimpleNamespace(document=json.loads(bucket.get(key)))] for key in keys}
    options = parse_options(["--rounds=2", "--secure", "--publish", "--cluster=mine"])
    hits = schedule(seed=1, rounds=70, faults_per_round=1)  # one whole deck
    result = page.Result(
        arguments=repeating_arguments(options),
        machine="abacus",
        load=1,
        rounds=ROUNDS,
        seconds=600,
        faults=page.count_faults(hits),
        events=page.count_events(hits, scenario.last_manifests(history), 7, 0),
    )
    file = tmp_path / "page.md"
    file.write_text(page.PAGE.read_text())
    counts = page.describe_counts(result).splitlines()
    assert "| Operator killed | 5 |" in counts
    assert "| Retried invocations in the manifests | 0 |" in counts
    assert "| Store errors that the sites retried | 7 |" in counts
    for published in (replace(result, seconds=6), replace(result, arguments="other"), result):
        page.publish(published, file, tmp_path / "results.json")
    text = file.read_text()
    for expected in (
        "4 rounds survived **140 faults**, 12 of them on nodes",
        "| 1 | `--rounds 2 --seed 1 --faults-per-round 4 --secure` | 10.0 | abacus | 1 |",
    ):
        assert text.count(expected) == 1, expected
    before, _, rest = page.PAGE.read_text().partition("<!-- Written by")
    _, _, after = rest.partition("<!-- End of the result")
    assert text.startswith(before + "<!-- Written by")
    assert text.endswith("<!-- End of the result" + after)
