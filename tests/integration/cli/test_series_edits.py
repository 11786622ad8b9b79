"""``gradsharding run`` on a series with members, whose file changes."""

import json

import pytest
from support.member_series import access_document, evaluate_current_model, invite, with_members
from support.series_kit import POINTER, fill, pointer

from gradsharding.api.pointer import SeriesState
from gradsharding.errors import StoreRefused

MANIFEST = "digits/{}/model.safetensors.manifest.json"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "series.yaml"


def save_at(bucket, file, document, is_due):
    """Replace the file, as an editor does, at the first request for which ``is_due`` holds."""

    def before(op, key):
        if is_due(op, key):
            bucket.store.before = lambda _op, _key: None
            file.with_suffix(".tmp").write_text(json.dumps(document))
            file.with_suffix(".tmp").replace(file)

    bucket.store.before = before


def test_edit_applies_to_collecting_round(bucket, command, file):
    fill(bucket)
    document = with_members(["0", "1", "slow"], rounds=1)
    file.write_text(json.dumps(document))
    invite(bucket, document, "slow")
    edited = with_members("012", rounds=2)
    save_at(bucket, file, edited, lambda _op, key: key == "digits/1/updates/0.safetensors")
    status, out, err = command("run", str(file))
    assert status == 0, err
    assert "waiting for slow" in err
    assert "2 of 2 rounds" in out
    first = json.loads(bucket.get(MANIFEST.format(1)))
    assert (first["members"], len(first["participants"])) == (["0", "1", "2"], 3)
    assert access_document(bucket, "slow")["revoked"] == "removed"


def test_edit_during_last_commit_revokes_first_and_continues(bucket, command, file):
    fill(bucket)
    document = with_members("012", rounds=1)
    file.write_text(json.dumps(document))
    invite(bucket, document, "2")
    seen = []

    def before(op, key):
        if op.startswith("put") and key == MANIFEST.format(1):
            file.write_text(json.dumps(with_members("01", rounds=2)))
        elif op.startswith("put") and key == POINTER and bucket.stat(MANIFEST.format(1)):
            seen.append(access_document(bucket, "2").get("revoked"))

    bucket.store.before = before
    assert command("run", str(file))[0] == 0
    assert seen[0] == "removed"
    assert (pointer(bucket).state, pointer(bucket).round) == (SeriesState.FINISHED, 2)


def test_rerun_continues_after_raising_rounds(bucket, command, file):
    fill(bucket)
    invite(bucket, with_members("012"), "0")
    for rounds in (1, 2):
        file.write_text(json.dumps(with_members("012", rounds=rounds)))
        status, out, err = command("run", str(file), "--json")
        assert status == 0, err
        assert [row["round"] for row in json.loads(out)["rounds"]] == [rounds]
        assert f"digits/{rounds}/model" in json.dumps(access_document(bucket, "0"))


def test_failed_renewal_warns_and_round_continues(bucket, command, file):
    fill(bucket)
    file.write_text(json.dumps(with_members("012", rounds=1)))

    def before(op, key):
        if key.startswith(f"{POINTER}.access/") and bucket.stat(POINTER):
            listings.append(key)
            if len(listings) == 2:  # the first one announces the round
                raise StoreRefused("not now", "AccessDenied")

    listings, bucket.store.before = [], before
    status, _, err = command("run", str(file))
    assert status == 0, err
    assert "warning: cannot renew" in err


def test_run_stays_for_evaluations_of_final_model(bucket, command, file):
    fill(bucket)
    document = with_members("012", rounds=1, evaluation={}, best={"metric": "loss", "mode": "Min"})
    file.write_text(json.dumps(document))
    listings = []

    def before(op, key):
        if op == "list" and key == f"{POINTER}.evaluations/1/":
            listings.append(key)
            for member in "01" if len(listings) == 1 else "2":
                evaluate_current_model(bucket, member, 0.25)

    bucket.store.before = before
    status, out, err = command("run", str(file))
    assert status == 0, err
    assert "waiting for the evaluation of 2," in err
    assert "digits/1/model.safetensors: loss 0.25 (3 of 3 members)" in out
    assert pointer(bucket).best == pointer(bucket).model
