"""Warnings in the output of ``plan``, ``run`` and ``report``, and in the SDK's results."""

import json

from support import series_kit
from support.html_page import Page
from support.role_models import CLIPPING, changes, fill
from support.round_kit import document, spec

from gradsharding._coordinator.rounds.state.step import Finished
from gradsharding._tools.session.results import round_result
from gradsharding.errors.reason import Reason


def test_round_reports_the_same_warning_everywhere(bucket, command, round_file, tmp_path):
    fill(bucket)
    file, html = round_file(**changes(**CLIPPING)), tmp_path / "report.html"
    (warning,) = json.loads(command("plan", file, "--json")[1])["warnings"]
    assert warning["code"] == "StatisticsInNorms"
    for arguments in (("plan", file), ("run", file), ("report", file, "--html", str(html))):
        status, out, _ = command(*arguments)
        assert status == 0
        assert out.count(f"StatisticsInNorms: {warning['message']}") == 1
        assert json.loads(command(*arguments, "--json")[1])["warnings"] == [warning]
    assert warning["message"] in Page(html.read_text()).text
    result = round_result(spec(), Finished(True, Reason.SUCCEEDED, "", document(bucket)), 0.0)
    assert [one.to_json() for one in result.warnings] == [warning]


def test_series_prints_each_warning_once(bucket, command, tmp_path):
    series_kit.fill(bucket)
    aggregation = {"method": "FedAdam", "buffers": ["*.typo"]}
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(series_kit.series(template={"aggregation": aggregation})))
    status, out, err = command("run", str(file), "--json")
    assert status == 0
    assert err.count("BuffersUnmatched") == 1
    result = json.loads(out)
    (warning,) = result["warnings"]
    assert "'*.typo'" in warning["message"]
    assert [row["warnings"] for row in result["rounds"]] == [[warning]] * 3
