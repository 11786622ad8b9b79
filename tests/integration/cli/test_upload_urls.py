"""``upload-urls``, and the commands that use its files instead of credentials."""

import json
import stat
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import pytest
import safetensors.numpy
from support.dead_proxy import dead_proxy
from support.round_kit import manifest
from support.series_kit import series

from gradsharding._coordinator.rounds.views import readers_of, view_key
from gradsharding.client import UrlAccess, UrlSet

__all__ = ["dead_proxy"]

KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL")


@pytest.fixture
def bucket(seaweedfs, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    for name in ("AWS_SESSION_TOKEN", "AWS_REGION", "AWS_PROFILE", "AWS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    return seaweedfs.create_bucket(f"urls-{uuid.uuid4().hex[:8]}")


@pytest.fixture
def round_file(seaweedfs, bucket, tmp_path):
    document = manifest()
    spec = document["spec"]
    spec["store"] = {"endpoint": seaweedfs.endpoint}
    spec["updates"] |= {"bucket": bucket.name, "prefix": "r/7/updates/"}
    spec["output"] = {"bucket": bucket.name, "key": "r/7/model.safetensors"}
    file = tmp_path / "round.yaml"
    file.write_text(json.dumps(document))
    return str(file)


@pytest.fixture
def series_file(seaweedfs, bucket, tmp_path):
    def write(**changes):
        document = series(**changes)
        spec = document["spec"]
        if "pointer" in spec:
            spec["pointer"] = {"bucket": bucket.name, "key": "digits/latest.json"}
        template = spec["template"]
        template["store"] = {"endpoint": seaweedfs.endpoint}
        template["updates"]["bucket"] = template["output"]["bucket"] = bucket.name
        file = tmp_path / "series.yaml"
        file.write_text(json.dumps(document))
        return str(file)

    return write


@pytest.fixture
def update(tmp_path):
    file = tmp_path / "update.safetensors"
    safetensors.numpy.save_file({"w": np.ones(1000)}, file, metadata={"num_examples": "812"})
    return file


@pytest.fixture
def drop_credentials(monkeypatch):
    def forget():
        for name in KEYS:
            monkeypatch.delenv(name, raising=False)

    return forget


def test_round_without_credentials(bucket, command, round_file, update, tmp_path, drop_credentials):
    folder = tmp_path / "urls"
    line = ("upload-urls", round_file, "a", "ä 1", "--dir", str(folder), "--up-to", "100MB")
    status, out, err = command(*line)
    assert (status, out) == (0, ""), err
    assert "2 files in" in err
    url_file = folder / "ä 1.json"
    assert stat.S_IMODE(url_file.stat().st_mode) == 0o600
    assert len(json.loads(url_file.read_text())["updates"][0]["multipart"]["parts"]) == 6
    drop_credentials()
    status, out, err = command("upload", str(update), "--urls", str(url_file), "--json")
    assert status == 0, err
    result = json.loads(out)
    assert (result["bucket"], result["key"]) == (bucket.name, "r/7/updates/ä 1.safetensors")
    assert bucket.get(result["key"]) == update.read_bytes()
    line = ("download", "--urls", str(url_file), str(tmp_path / "m"))
    status, out, err = command(*line, "--json")
    assert (status, json.loads(out)["reason"]) == (4, "ObjectGone")
    bucket.put("r/7/model.safetensors", b"model")
    status, out, err = command(*line, "--json")
    assert (status, json.loads(out)["checked"]) == (0, "md5"), err
    assert (tmp_path / "m").read_bytes() == b"model"


def test_series_file_covers_rounds_and_models(
    bucket, command, series_file, update, drop_credentials
):
    status, out, err = command("upload-urls", series_file(), "a", "--rounds", "2-3", "--json")
    assert status == 0, err
    urls = json.loads(out)["sets"]["a"]
    assert urls["pointer"] == {"bucket": bucket.name, "key": "digits/latest.json"}
    assert [one["round"] for one in urls["updates"]] == [2, 3]
    assert {one["key"] for one in urls["reads"] if not one["key"].endswith(".manifest.json")} == {
        "digits/latest.json",
        "digits/0.safetensors",
        *(f"digits/{number}/model.safetensors" for number in (1, 2, 3)),
        *(f"digits/{number}/updates/a.safetensors" for number in (2, 3)),
    }
    file = update.with_name("a.json")
    file.write_text(json.dumps(urls))
    drop_credentials()
    line = ("upload", str(update), "--urls", str(file))
    assert command(*line, "--round", "3")[0] == 0
    assert bucket.get("digits/3/updates/a.safetensors") == update.read_bytes()
    for more, keyword in (
        ((), "--round: 2, 3"),
        (("--round", "1"), "no round 1"),
        (("--region", "x"), "--region"),
    ):
        status, _, err = command(*line, *more)
        assert status == 2
        assert keyword in " ".join(err.split())
    status, _, err = command("download", "--urls", str(file), str(file.with_name("m")))
    assert status == 4
    assert str(file) in err
    assert "not started" in err


@pytest.mark.usefixtures("dead_proxy")
def test_public_endpoint_option_is_used(command, round_file):
    line = ("upload-urls", round_file, "a", "--json", "--up-to", "5MB")
    status, out, err = command(*line, "--public-endpoint", "https://s3.example.org")
    assert status == 0, err
    [update] = json.loads(out)["sets"]["a"]["updates"]
    for url in (update["put"], update["multipart"]["complete"]):
        assert url.startswith("https://s3.example.org/urls-")


@pytest.mark.usefixtures("dead_proxy")
def test_public_endpoint_field_is_used(command, round_file):
    document = json.loads(Path(round_file).read_text())
    document["spec"]["store"]["publicEndpoint"] = "https://s3.example.org"
    Path(round_file).write_text(json.dumps(document))
    _, out, err = command("upload-urls", round_file, "a", "--json")
    [update] = json.loads(out)["sets"]["a"]["updates"]
    assert update["put"].startswith("https://s3.example.org/urls-"), err


@pytest.mark.parametrize(
    ("more", "keyword"),
    [
        (("--up-to", "many"), "many"),
        (("--up-to", "6TiB"), "6TiB"),
        (("--rounds", "2"), "FIRST-LAST"),
        (("--rounds", "3-4"), "3-4"),
        ((), "--dir"),
    ],
)
def test_invalid_usage_is_rejected(command, series_file, more, keyword):
    status, _, err = command("upload-urls", series_file(), "a", *more)
    assert status == 2
    assert keyword in " ".join(err.split())


def test_series_requires_pointer_and_limits_rounds(command, series_file):
    many = series_file(rounds=1001)
    status, _, err = command("upload-urls", many, "a", "--json")
    assert (status, "1001 rounds" in err) == (2, True)
    document = json.loads(Path(many).read_text())
    del document["spec"]["pointer"]
    Path(many).write_text(json.dumps(document))
    status, _, err = command("upload-urls", many, "a", "--json")
    assert (status, "spec.pointer" in err) == (2, True)


def test_conflicting_arguments_are_rejected(command, round_file, update, tmp_path):
    file = tmp_path / "a.json"
    file.write_text("{}")
    for line, keyword in (
        (("upload", str(update)), "s3://BUCKET/KEY or --urls"),
        (("upload", str(update), "s3://b/k", "--urls", str(file)), "Omit s3://BUCKET/KEY"),
        (("upload", str(update), "--urls", str(file)), f"{file} is not a URL file"),
        (("download",), "s3://BUCKET/KEY or --urls"),
        (("join", "--exec", "true", "--urls", str(file), "--client", "b"), "--client"),
        (("join", "--exec", "true"), "--client"),
        (("upload-urls", round_file, "a", "--rounds", "1-2"), "--rounds"),
    ):
        status, _, err = command(*line)
        assert status == 2
        assert keyword in " ".join(err.split())


def test_wrong_credentials_write_no_files(command, round_file, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    line = ("upload-urls", round_file, "a", "--dir", str(tmp_path / "urls"))
    status, _, err = command(*line)
    assert status == 4
    assert "secret key" in err
    assert not (tmp_path / "urls").exists()


def test_series_file_signs_each_config_file_once(bucket, command, series_file, tmp_path):
    file = Path(series_file())
    document = json.loads(file.read_text())
    document["spec"]["template"]["output"]["configFrom"] = "base/"
    file.write_text(json.dumps(document))
    status, _, err = command("upload-urls", str(file), "a", "--dir", str(tmp_path))
    assert (status, "configFrom" in err) == (0, True), err
    for name in ("config.json", "1_Pooling/config.json", "model.safetensors"):
        bucket.put(f"base/{name}", name.encode())
    assert command("upload-urls", str(file), "a", "--dir", str(tmp_path))[0] == 0
    urls = UrlSet.read(tmp_path / "a.json")
    assert [one.name for one in urls.config] == ["1_Pooling/config.json", "config.json"]
    for one in urls.config:
        response = UrlAccess(urls, bucket.name).ask("read", "GET", f"digits/2/{one.name}")
        assert response.body == one.name.encode()


@pytest.mark.usefixtures("dead_proxy")
def test_plain_http_is_refused_unless_it_is_accepted(command, round_file, tmp_path):
    folder = tmp_path / "urls"
    line = ("upload-urls", round_file, "a", "--dir", str(folder))
    line += ("--public-endpoint", "http://store.test:9000")
    status, _, err = command(*line)
    assert (status, folder.exists()) == (2, False)
    assert "--insecure" in err
    assert command(*line, "--insecure")[0] == 0


def test_url_for_the_manifest_leads_to_the_clients_view(bucket, command, round_file, tmp_path):
    model = "r/7/model.safetensors"
    assert command("upload-urls", round_file, "a", "--dir", str(tmp_path))[0] == 0
    urls = UrlSet.from_json((tmp_path / "a.json").read_bytes(), "a.json")
    [url] = [read.url for read in urls.reads if read.key == f"{model}.manifest.json"]
    assert urlsplit(url).path == f"/{bucket.name}/{view_key(model, 'a')}"
    assert readers_of(bucket, model) == ["a"]


@pytest.mark.parametrize("is_emptied", [False, True])
def test_url_file_gets_the_model_and_its_outcome(
    bucket, command, round_file, update, tmp_path, is_emptied
):
    assert command("upload-urls", round_file, "a", "b", "--dir", str(tmp_path))[0] == 0
    if is_emptied:
        bucket.delete([info.key for info in bucket.list("r/7/model")])
    bucket.put("r/7/updates/a.safetensors", b"not a model")
    for name in "bcd":
        bucket.put(f"r/7/updates/{name}.safetensors", update.read_bytes())
    status, _, err = command("run", round_file, "--no-wait")
    assert status == 0, err
    for name in "ab":
        line = ("download", "--urls", str(tmp_path / f"{name}.json"), str(tmp_path / name))
        status, out, err = command(*line, "--wait", "5", "--json")
        assert (status, json.loads(out)["checked"]) == (0, "sha256"), err
        codes = [warning["code"] for warning in json.loads(out)["warnings"]]
        assert codes == (["UpdateLeftOut"] if name == "a" else [])

    # The site fixes its update, and the round runs again beside the views of the first run.
    bucket.delete(["r/7/model.safetensors", "r/7/model.safetensors.manifest.json"])
    bucket.put("r/7/updates/a.safetensors", update.read_bytes())
    status, _, err = command("run", round_file, "--no-wait")
    assert status == 0, err
    line = ("download", "--urls", str(tmp_path / "a.json"), str(tmp_path / "again"))
    status, out, err = command(*line, "--wait", "5", "--json")
    assert status == 0, err
    assert (json.loads(out)["checked"], json.loads(out)["warnings"]) == ("sha256", [])


def test_output_of_a_group_is_the_only_update_that_its_parent_finds(
    bucket, command, round_file, update
):
    parent = json.loads(Path(round_file).read_text())
    parent["spec"]["updates"]["prefix"] = "r/8/updates/"
    parent["spec"]["output"]["key"] = "r/8/model.safetensors"
    group = json.loads(Path(round_file).read_text())
    group["spec"]["output"]["key"] = "r/8/updates/group.safetensors"
    for key in ("7/updates/a", "7/updates/b", "8/updates/c"):
        bucket.put(f"r/{key}.safetensors", update.read_bytes())
    bucket.put("r/7/updates/d.safetensors", b"not a model")
    for document in (group, parent):
        Path(round_file).write_text(json.dumps(document))
        status, _, err = command("run", round_file, "--no-wait")
        assert status == 0, err
    stored = json.loads(bucket.get("r/8/model.safetensors.manifest.json"))
    assert (len(stored["participants"]), stored["rejected"]) == (2, [])
    assert "warnings" not in stored
