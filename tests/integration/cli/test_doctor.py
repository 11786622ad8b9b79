"""``gradsharding doctor``: its checks, output and exit status."""

import json
from dataclasses import replace

import pytest
import urllib3
from support.memory_store import MemoryBucket
from support.round_kit import OUTPUT, PREFIX
from support.series_kit import POINTER, fill, series

from gradsharding._shared.store.checks import FACTS, Bench
from gradsharding.errors import StoreRefused

NAMES = [fact.name for fact in FACTS]


@pytest.fixture
def places():
    """The targets that the command has checked."""
    return []


@pytest.fixture
def bucket(bucket, wired, places):
    bucket.store.min_part = 5 << 20
    bucket.store.versioned = True
    with urllib3.PoolManager(retries=False, timeout=30) as web:

        def open_bench(place, _profile):
            places.append(place)
            folder = f"{place.folder}1/"
            return Bench(bucket, folder, web, bucket.put, bucket, put_signed=bucket.put_signed)

        wired["open_bench"] = open_bench
        yield bucket


def facts(out):
    return {one["name"]: one for one in json.loads(out)["facts"]}


@pytest.mark.soak  # tests/contract/test_providers.py runs `doctor` on a compatible store.
def test_compatible_store_passes(bucket, command, places):
    status, out, err = command("doctor", "http://127.0.0.1:9000", "--bucket", "federation")
    assert status == 0, err
    assert [line.split()[:2] for line in out.splitlines()] == [["ok", name] for name in NAMES]
    assert f"{len(FACTS)} of {len(FACTS)} " in err
    assert (places[0].endpoint, places[0].bucket) == ("http://127.0.0.1:9000", "federation")
    assert list(bucket.list("")) == []


def test_round_is_checked_next_to_its_output(bucket, command, places, round_file):
    status, out, err = command("doctor", round_file(), "--json")
    assert status == 0, err
    assert (places[0].bucket, places[0].folder) == ("federation", f"{OUTPUT}.doctor/")
    found = facts(out)
    assert list(found) == ["updates", *NAMES]
    assert found["updates"]["result"] == "Untried"
    assert f"federation/{PREFIX}" in found["updates"]["saw"]
    bucket.put(f"{PREFIX}1.safetensors", b"12345")
    _, out, _ = command("doctor", round_file(), "--json")
    assert facts(out)["updates"]["result"] == "Holds"
    assert list(bucket.list("")) == list(bucket.list(PREFIX))


def test_series_pointer_is_checked(bucket, command, tmp_path):
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(series()))
    fill(bucket, rounds=())
    status, out, _ = command("doctor", str(file), "--json")
    assert (status, facts(out)["pointer"]["result"]) == (0, "Holds")
    bucket.put(POINTER, b"{}")
    status, out, err = command("doctor", str(file))
    assert status == 4
    assert "NO pointer" in out
    assert f"observed: federation/{POINTER} " in out
    assert err.startswith("error: ")
    assert "pointer" in err


def test_failed_required_check_exits_with_4(bucket, command, wired):
    bucket.store.min_part = 1
    line = ("doctor", "http://127.0.0.1:9000", "--bucket", "federation")
    status, out, _ = command(*line, "--json")
    result = json.loads(out)
    assert (status, result["succeeded"], result["reason"]) == (4, False, "StoreUnsupported")
    assert [one["name"] for one in result["facts"] if one["result"] != "Holds"] == ["parts-small"]
    broken = facts(out)["parts-small"]
    assert "COMPLETED" in broken["saw"]
    assert "INVALID_PART" in broken["saw"]
    assert broken["mend"]
    assert broken["needed"]
    _, out, _ = command(*line)
    assert "NO parts-small" in out
    assert f"fix: {broken['mend']}" in out


def test_failed_optional_check_exits_with_0(bucket, command, wired):
    whole = wired["open_bench"]

    def open_bench(place, profile):
        bench = whole(place, profile)
        return replace(bench, put_with_metadata=lambda key, body, _: bench.bucket.put(key, body))

    wired["open_bench"] = open_bench
    status, out, err = command("doctor", "http://127.0.0.1:9000", "--bucket", "federation")
    assert status == 0
    assert "NO metadata" in out
    assert FACTS[NAMES.index("metadata")].without in out
    assert f"{len(FACTS) - 1} of {len(FACTS)} " in err
    assert "metadata" in err


class Closed(MemoryBucket):
    def list(self, prefix, limit=None):
        raise StoreRefused("Listing was denied (InvalidAccessKeyId).", "x")


def test_denied_listing_is_reported_once(bucket, command, wired):
    wired["open_bench"] = lambda *_: Bench(Closed(bucket.store, "b"), "x/", None, None, None)
    status, out, err = command("doctor", "http://127.0.0.1:9000", "--bucket", "federation")
    assert (status, out) == (4, "")
    assert err.strip() == "error: Listing was denied (InvalidAccessKeyId)."


@pytest.mark.parametrize(
    ("line", "keyword"),
    [
        (("http://h:9000",), "requires --bucket"),
        (("http://h:9000/x", "--bucket", "b"), "endpoint must"),
        (("no.yaml",), "No such file"),
        (("no.yaml", "--bucket", "b"), "--bucket applies only"),
    ],
)
def test_invalid_usage_is_rejected(command, line, keyword):
    status, _, err = command("doctor", *line)
    assert status == 2
    assert keyword in " ".join(err.split())


@pytest.mark.soak  # test_aws_configuration.py also runs doctor on this store.
def test_embedded_store_passes(seaweedfs, capsys, monkeypatch):
    from gradsharding.cli import main

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    for name in ("AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_CA_BUNDLE", "AWS_ENDPOINT_URL"):
        monkeypatch.delenv(name, raising=False)
    bucket = seaweedfs.create_bucket("doctored")
    status = main(["doctor", seaweedfs.endpoint, "--bucket", "doctored", "--json"])
    found = facts(capsys.readouterr().out)
    assert status == 0
    assert {name for name, one in found.items() if one["result"] != "Holds"} == {"versions"}
    assert found["versions"]["result"] == "Untried"
    assert list(bucket.list("")) == []
    assert main(["doctor", seaweedfs.endpoint, "--bucket", "no-such-bucket"]) == 4
    assert "no-such-bucket" in capsys.readouterr().err
