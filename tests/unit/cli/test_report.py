"""``gradsharding report``: summaries and HTML pages of finished rounds."""

import json

import pytest
from support.html_page import Page
from support.round_kit import OUTPUT, PREFIX, tensors, upload

from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.shapes import DocumentError
from gradsharding.cli.reports.report_page import page


def fill(bucket, count=3):
    for i in range(count):
        upload(bucket, f"{i}.safetensors", tensors(i), 10 + i)


def test_succeeded_round(bucket, command, round_file, tmp_path):
    fill(bucket)
    assert command("run", round_file(), "--no-wait")[0] == 0
    file = tmp_path / "report.html"
    status, out, _ = command("report", round_file(), "--html", str(file))
    assert status == 0
    assert "Succeeded" in out
    found = Page(file.read_text())
    text = " ".join(found.text)
    for i in range(3):
        assert f"{PREFIX}{i}.safetensors" in text
    assert "33.33%" in text
    assert "Nothing was billed" in text
    assert f"federation/{OUTPUT}" in text
    assert found.tags.count("rect") == len(
        json.loads(bucket.get(OUTPUT + ".manifest.json"))["attempts"]
    )
    assert {"script", "link", "img", "iframe"}.isdisjoint(found.tags)
    assert not [value for name, value in found.attributes if name in ("src", "href")]
    status, out, _ = command("report", round_file(), "--json")
    size = bucket.stat(OUTPUT).size
    sizes = {"upload": size, "download": size, "model": size, "is_patch": False}
    manifest = json.loads(bucket.get(OUTPUT + ".manifest.json"))
    assert json.loads(out) == manifest | {"bytes_per_client": sizes}
    assert "down (full model)" in text


def test_failed_round(bucket, command, round_file, tmp_path):
    fill(bucket, 1)
    assert command("run", round_file(), "--no-wait")[0] == 3
    file = tmp_path / "report.html"
    status, out, _ = command("report", round_file(), "--html", str(file))
    assert status == 0
    assert "QuorumNotMet" in out
    text = " ".join(Page(file.read_text()).text)
    assert "Failed" in text
    assert "no quorum" in text
    assert "method" not in text, "the round has no plan"


def test_latest_outcome_is_reported(bucket, command, round_file):
    """A failed round is followed by one that writes the output."""
    fill(bucket, 1)
    assert command("run", round_file(), "--no-wait")[0] == 3
    fill(bucket, 3)
    assert command("run", round_file(activeDeadlineSeconds=900), "--no-wait")[0] == 0
    assert "Succeeded" in command("report", round_file())[1]


def test_unfinished_round_is_rejected(bucket, command, round_file):
    status, out, error = command("report", round_file(), "--json")
    assert status == 3
    assert json.loads(out)["reason"] == "NoManifest"
    assert f"federation/{OUTPUT}" in error


def test_unwritable_page_is_rejected(bucket, command, round_file, tmp_path):
    fill(bucket)
    assert command("run", round_file(), "--no-wait")[0] == 0
    status, _, error = command("report", round_file(), "--html", str(tmp_path / "none" / "a.html"))
    assert status == 2
    assert "a.html" in error
    assert "No such file" in error


HOSTILE = "\"'><script>alert(1)</script><img src=x onerror=alert(1)>&lt;"


def test_untrusted_text_is_escaped():
    row = {"key": HOSTILE, "reason": HOSTILE, "weight": 3, "etag": HOSTILE}
    attempt = {
        "shard": 0, "revision": 1, "first_part": 1, "last_part": 2, "outcome": HOSTILE, "detail": HOSTILE, "started": 5.0,
        "finished": 7.5, "bytes_read": 10, "bytes_written": 1, "retries": 0, "peak_rss_bytes": 1, "platform": HOSTILE,
        "request_id": HOSTILE, "memory_cap": HOSTILE,
    }  # fmt: skip
    document = {
        "outcome": "Failed", "reason": HOSTILE, "message": HOSTILE, "round": HOSTILE, "decided": 8.0,
        "participants": [row], "excluded": [row], "rejected": [row], "surplus": [row], "attempts": [attempt],
        "method": {"name": HOSTILE, "parameters": {HOSTILE: HOSTILE}}, "cost": {HOSTILE: HOSTILE},
        "output": {"bytes": 5, "etag": HOSTILE}, "versions": {"gradsharding": HOSTILE},
        "plan": {"shards": [[1, 2]], "revision": HOSTILE, "prefetch": HOSTILE, "parts": 2, "part_bytes": 1, "range_bytes": 1},
    }  # fmt: skip
    found = Page(page(Manifest(document), HOSTILE))
    assert {"script", "img"}.isdisjoint(found.tags)
    assert "".join(found.text).count(HOSTILE) >= 15


ATTEMPT = {"outcome": "Done", "memory_cap": "", "revision": 1, "bytes_read": 0, "peak_rss_bytes": 0}


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"participants": [{"key": "a"}], "plan": None},
        {"attempts": [ATTEMPT | {"shard": 0, "started": 0, "finished": 0}]},
        {"attempts": [ATTEMPT | {"shard": n, "started": 3, "finished": 0} for n in range(1000)]},
    ],
)
def test_outcome_without_optional_fields_renders(fields):
    outcome = Manifest.from_outcome(json.dumps({"outcome": "Failed", **fields}).encode())
    found = Page(page(outcome, "bucket/key"))
    assert found.tags.count("rect") == min(sum(a["started"] > 0 for a in outcome.attempts), 400)


@pytest.mark.parametrize(
    ("fields", "path"),
    [
        ({"attempts": [{}]}, ("attempts", 0, "outcome")),
        ({"participants": [{"key": "a"}, 3, None]}, ("participants", 1)),
        ({"committed": "x"}, ("committed",)),
    ],
)
def test_malformed_outcome_never_reaches_the_page(fields, path):
    with pytest.raises(DocumentError) as caught:
        Manifest.from_outcome(json.dumps({"outcome": "Failed", **fields}).encode())
    assert caught.value.path == path
