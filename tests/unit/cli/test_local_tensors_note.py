"""``download`` and ``report`` say if a model lacks the tensors that stay at the sites."""

import json

import pytest
from support.stepped_series import SteppedSeries, model_key

from gradsharding._shared.documents.local_tensors import describe_local_tensors
from gradsharding._shared.documents.manifest import Manifest


@pytest.mark.parametrize("excluded", [["b"], []])
def test_commands_name_the_patterns_of_local_tensors(bucket, command, tmp_path, excluded):
    updates = {"tensors": {"exclude": excluded}} if excluded else {}
    series = SteppedSeries(bucket, tmp_path, updates=updates)
    series.finish()
    (tmp_path / "series.yaml").write_text(json.dumps(series.resource))
    (tmp_path / "urls.json").write_text(json.dumps(series.urls().to_document()))
    _, report, _ = command("report", str(tmp_path / "series.yaml"))
    status, _, error = command("download", "--urls", str(tmp_path / "urls.json"), str(series.model))
    assert status == 0
    assert series.model.read_bytes() == bucket.get(model_key(1))
    assert ("match 'b' stay" in report, "match 'b' stay" in error) == (bool(excluded),) * 2


def test_model_lacks_the_tensors_unless_its_round_copied_them():
    selection = {"tensors": {"exclude": ["bn.*"]}}
    assert "lacks" in describe_local_tensors(Manifest(selection))
    assert "initial values" in describe_local_tensors(Manifest(selection | {"copied": {}}))
