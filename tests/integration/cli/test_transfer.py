"""``upload`` and ``download`` on a real S3 server."""

import hashlib
import http.client
import json
import uuid
from urllib.parse import urlsplit

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import checkpoint, tensors

from gradsharding._coordinator.rounds.collection.collect import Collector


@pytest.fixture
def bucket(seaweedfs, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweedfs.endpoint)
    for name in ("AWS_SESSION_TOKEN", "AWS_REGION", "AWS_PROFILE", "AWS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    return seaweedfs.create_bucket("transfers")


@pytest.fixture
def folder():
    return f"{uuid.uuid4().hex}/updates/"


@pytest.fixture
def update(tmp_path):
    file = tmp_path / "client-17.safetensors"
    safetensors.numpy.save_file({"w": np.ones(1000)}, file)
    return file


def test_upload_and_download_round_trip(bucket, command, folder, update, tmp_path):
    target = f"s3://transfers/{folder}"
    status, out, _ = command("upload", str(update), target, "--num-examples", "812", "--json")
    sent, size = json.loads(out), update.stat().st_size
    key = f"{folder}client-17.safetensors"
    assert (status, sent["key"], sent["bytes_sent"]) == (0, key, size)
    assert bucket.stat(key).metadata["num-examples"] == "812"
    status, _, err = command("upload", str(update), target, "--num-examples", "812")
    assert (status, "already uploaded: 8.1 kB" in err) == (0, True)
    status, out, _ = command("download", f"s3://transfers/{key}", str(tmp_path / "got"), "--json")
    assert (status, json.loads(out)["checked"]) == (0, "md5")
    assert (tmp_path / "got").read_bytes() == update.read_bytes()


def test_upload_reports_metrics(bucket, command, folder, update):
    arguments = ("upload", str(update), f"s3://transfers/{folder}", "--num-examples", "812")
    status, _, err = command(*arguments, "--metric", "loss")
    assert (status, "--metric" in err, list(bucket.list(folder))) == (2, True, [])
    status, out, _ = command(*arguments, "--metric", "loss=0.25", "--metric", "f1=", "--json")
    assert (status, [one["code"] for one in json.loads(out)["warnings"]]) == (0, ["MetricsLeftOut"])
    (accepted,) = Collector(bucket, folder, "NumExamples").collect().accepted
    assert (accepted.weight, accepted.update.metrics) == (812, (("loss", 0.25),))


def test_checkpoint_directory_round_trip(bucket, command, folder, tmp_path):
    update = tmp_path / "client-19"
    update.mkdir()
    for name, body in checkpoint(tensors(0)).items():
        (update / name).write_bytes(body)
    status, out, _ = command("upload", str(update), f"s3://transfers/{folder}", "--json")
    key = f"{folder}client-19/model.safetensors.index.json"
    assert (status, json.loads(out)["key"]) == (0, key)
    assert len(list(bucket.list(folder))) == 4
    size = sum(file.stat().st_size for file in update.iterdir())
    back = tmp_path / "back"
    for received in (size, 0):
        status, out, _ = command("download", f"s3://transfers/{key}", str(back), "--json")
        result = json.loads(out)
        assert (status, result["checked"], result["bytes"]) == (0, "md5", size)
        assert result["bytes_received"] == received
    for file in update.iterdir():
        assert (back / file.name).read_bytes() == file.read_bytes()
    assert len(list(back.iterdir())) == 4


def test_directory_receives_config_files(bucket, command, folder, update, tmp_path):
    key, back = f"{folder}model.safetensors", tmp_path / "back"
    body = update.read_bytes()
    bucket.put(key, body)
    for name in ("config.json", "merges.txt", "train.py"):
        bucket.put(f"{folder}{name}", b"{}")
    names = ["config.json", "merges.txt", "train.py", "gone.txt"]
    parts = [{"bytes": len(body), "sha256": hashlib.sha256(body).hexdigest()}]
    manifest = {
        "output": {"etag": bucket.stat(key).etag},
        "parts": parts,
        "config": names,
    }
    bucket.put(f"{key}.manifest.json", json.dumps(manifest).encode())
    back.mkdir()
    (back / "merges.txt").write_text("the user's own")
    for received in (len(body) + 2, 0):
        status, out, _ = command("download", f"s3://transfers/{key}", str(back), "--json")
        result = json.loads(out)
        assert (status, result["checked"], result["bytes_received"]) == (0, "sha256", received)
        assert result["file"] == str(back / "model.safetensors")
    assert {file.name: file.read_bytes() for file in back.iterdir()} == {
        "config.json": b"{}",
        "merges.txt": b"the user's own",
        "model.safetensors": body,
    }


def test_download_rejects_store_folder(bucket, command, folder, tmp_path):
    """SeaweedFS serves a folder like an empty object."""
    bucket.put(f"{folder}model.safetensors", b"any")
    status, _, err = command("download", f"s3://transfers/{folder}", str(tmp_path / "m"))
    assert (status, "is a folder" in err) == (4, True)
    assert list(tmp_path.iterdir()) == []


def test_invalid_update_is_not_uploaded(bucket, command, folder, update):
    status, out, err = command("upload", str(update), f"s3://transfers/{folder}", "--json")
    assert (status, json.loads(out)["reason"]) == (2, "UpdateRejected")
    assert f"error: {update}: num_examples " in err
    assert list(bucket.list(folder)) == []
    assert command("upload", str(update), f"s3://transfers/{folder}", "--uniform")[0] == 0
    word = update.rename(update.with_name("examples"))
    _, _, err = command("upload", str(word), f"s3://transfers/{folder}one.safetensors")
    assert f"error: {word}: num_examples " in err
    _, _, err = command("upload", str(update.parent), f"s3://transfers/{folder}")
    assert err.count(str(update.parent)) == 1


def test_different_content_requires_replace(bucket, command, folder, update):
    key = f"{folder}client-17.safetensors"
    bucket.put(key, b"other")
    line = ("upload", str(update), f"s3://transfers/{folder}", "--uniform")
    status, _, err = command(*line)
    assert (status, "--replace" in err, bucket.get(key)) == (4, True, b"other")
    assert command(*line, "--replace")[0] == 0
    assert bucket.get(key) == update.read_bytes()


def test_symlink_is_uploaded_under_its_own_name(bucket, command, folder, update, tmp_path):
    link = tmp_path / "hospital-7.safetensors"
    link.symlink_to(update)
    status, out, _ = command(
        "upload", str(link), f"s3://transfers/{folder}", "--num-examples", "8", "--json"
    )
    assert (status, json.loads(out)["key"]) == (0, f"{folder}hospital-7.safetensors")


def test_trailing_slash_creates_directory(bucket, command, folder, tmp_path):
    source = f"s3://transfers/{folder}model.safetensors"
    bucket.put(f"{folder}model.safetensors", b"model")
    status, out, _ = command("download", source, f"{tmp_path}/round-7/", "--json")
    saved = tmp_path / "round-7" / "model.safetensors"
    assert (status, json.loads(out)["file"], saved.read_bytes()) == (0, str(saved), b"model")
    status, _, err = command("download", source, f"{saved}/")
    assert (status, f"{saved}/ is a file" in " ".join(err.split())) == (2, True)


def test_missing_model_is_object_gone(bucket, command, folder, tmp_path):
    line = ("download", f"s3://transfers/{folder}model.safetensors", str(tmp_path / "m"))
    status, out, err = command(*line, "--wait", "0.05", "--json")
    assert (status, json.loads(out)["reason"]) == (4, "ObjectGone")
    assert f"{folder}model.safetensors" in err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("line", "keyword"),
    [
        (("download", "transfers/model"), "transfers/model"),
        (("download", "s3://transfers/m", "no/such/m"), "no/such "),
        (("download", "s3://transfers/m.safetensors.index.json"), "several files"),
        (("upload-urls", "s3://transfers/u", "a"), "slash"),
        (("upload-urls", "s3://transfers/u/", "a/b"), "a/b"),
        (("upload-urls", "s3://transfers/u/", "a", "a"), "'a' is named twice"),
    ],
)
def test_invalid_usage_is_rejected(bucket, command, line, keyword):
    status, _, err = command(*line)
    assert status == 2
    assert keyword in " ".join(err.split())


def test_presigned_url_uploads_only_its_key(bucket, command, folder, update):
    status, out, _ = command("upload-urls", f"s3://transfers/{folder}", "ä 1", "b", "--json")
    urls = json.loads(out)["urls"]
    assert (status, list(urls)) == (0, ["ä 1", "b"])
    at = urlsplit(urls["ä 1"])
    connection = http.client.HTTPConnection(at.netloc, timeout=20)
    connection.request("PUT", f"{at.path}?{at.query}", update.read_bytes())
    assert connection.getresponse().status == 200
    connection.close()
    assert bucket.get(f"{folder}ä 1.safetensors") == update.read_bytes()
    connection.request("PUT", f"{at.path.replace('%201', '%202')}?{at.query}", b"stolen")
    assert connection.getresponse().status == 403
    connection.close()


def test_trainer_folder_upload_reports_warnings(bucket, command, folder, update, tmp_path):
    output = tmp_path / "output"
    (output / "checkpoint-5").mkdir(parents=True)
    (output / "checkpoint-5" / "model.safetensors").write_bytes(b"older")
    update.rename(output / "model.safetensors")
    line = ("upload", str(output), f"s3://transfers/{folder}", "--num-examples")
    status, out, err = command(*line, "1200.0", "--json")
    (warning,) = json.loads(out)["warnings"]
    assert (status, warning["code"]) == (0, "FilesLeftOut")
    assert "checkpoint-5" in warning["message"]
    assert f"warning: {warning['message']}" in err
    assert [info.key for info in bucket.list(folder)] == [f"{folder}output.safetensors"]
    assert bucket.stat(f"{folder}output.safetensors").metadata["num-examples"] == "1200"
    for invalid in ("1200.5", "0", "nan", str(2**53 + 1)):
        status, _, err = command(*line, invalid)
        assert (status, f"'{invalid}'" in err) == (2, True)


def test_current_directories_with_one_name_collide(bucket, command, folder, tmp_path, monkeypatch):
    results = []
    for value in (1, 2):
        final = tmp_path / str(value) / "final"
        final.mkdir(parents=True)
        safetensors.numpy.save_file({"w": np.full(2, value)}, final / "model.safetensors")
        monkeypatch.chdir(final)
        results.append(command("upload", ".", f"s3://transfers/{folder}", "--uniform"))
    (first, _, _), (second, _, err) = results
    assert (first, second, f"{folder}CLIENT" in err, "--replace" in err) == (0, 4, True, False)
