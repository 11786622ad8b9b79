"""The runner and the report name a member that sends the same bytes in every round."""

import json

import pytest
from support.memory_store import MemoryStore
from support.series_kit import series

from gradsharding.api.series import parse_series
from gradsharding.cli.ui.members import member_table
from gradsharding.reason import WarningCode
from gradsharding.sdk.inspection.report import execute_report
from gradsharding.sdk.session.runtime import Runtime
from gradsharding.series.housekeeping.maintenance import Maintenance
from gradsharding.series.progress import SeriesProgress

NAMES = ("north", "south")


def spec():
    document = series(rounds=9, members=[{"name": name} for name in NAMES])
    del document["spec"]["template"]["updates"]["maxCount"]
    document["spec"]["template"]["updates"]["minCount"] = 2
    return parse_series(document)


def commit(bucket, number, south_etag):
    etags = {"north": f"new-{number}", "south": south_etag}
    document = {
        "outcome": "Succeeded",
        "members": NAMES,
        "participants": [
            {"key": f"digits/{number}/updates/{name}.safetensors", "etag": etags[name]}
            for name in NAMES
        ],
        "output": {"etag": "e"},
        "parts": [{"bytes": 1, "sha256": "0" * 64}],
    }
    bucket.put(f"digits/{number}/model.safetensors.manifest.json", json.dumps(document).encode())


@pytest.mark.parametrize(
    ("etags", "warned_rounds"), [("aaaab", [3, 4]), ("aabba", []), ([None] * 3, [])]
)
def test_member_is_named_from_its_third_equal_update(etags, warned_rounds):
    messages = {}
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        maintenance = Maintenance(spec(), bucket, bucket)
        for number, etag in enumerate(etags, start=1):
            commit(bucket, number, etag)
            for warning in maintenance.after(SeriesProgress(number + 1, number, 0, ())).warnings:
                if warning.code == WarningCode.REPEATED_UPDATE:
                    messages[number] = warning.message
    assert list(messages) == warned_rounds
    assert all("'south'" in text and "north" not in text for text in messages.values())


def test_report_has_the_warning_in_the_row_of_the_member():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for number in (1, 2, 3, 4):
            commit(bucket, number, "same")
        report = execute_report(spec(), Runtime(open_buckets=lambda *_: (bucket, bucket)))
    notes = {row[0]: row[-1] for row in member_table(report)[1:]}
    assert notes == {"south": "named in warning RepeatedUpdate in rounds 3-4", "north": ""}
