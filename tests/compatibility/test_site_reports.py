"""A release's status notices and records of members' values still reach the report."""

import pytest
from compatibility import adapter
from compatibility.federations import restore_into
from compatibility.frozen import load, releases_with
from compatibility.site_reports import LOSSES

REPORTED = "federations/reported.json"
NOTICES = "status-notices.json"


@pytest.mark.parametrize("release", releases_with(REPORTED))
def test_report_shows_values_and_notices(release, store, cli, tmp_path):
    saved = load(release, REPORTED)
    restore_into(store, tmp_path, saved, saved["states"]["crashed"])
    (tmp_path / "series.yaml").write_text(saved["resource"])
    # Without the updates, the values can come only from the record.
    for member in LOSSES:
        del store.objects[f"updates/1/{member}.safetensors"]

    _, answer = cli(["report", tmp_path / "series.yaml", "--endpoint", store.endpoint])

    first, second = answer["rounds"]
    assert first["sites"]["loss"]["sites"] == LOSSES
    assert second["status_notices"]["east"]["state"] == "out of memory"


@pytest.mark.parametrize("release", releases_with(NOTICES))
def test_each_notice_keeps_its_meaning(release):
    notices = load(release, NOTICES)
    assert [adapter.state_in_notice(body) for body in notices.values()] == list(notices)
