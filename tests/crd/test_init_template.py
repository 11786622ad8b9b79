"""Test the series that ``init`` writes on a real API server."""

import re

import pytest
import yaml

from gradsharding.api.series_template import SeriesTemplate

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("compression", [None, "Int4"])
@pytest.mark.parametrize("method", ["FedAvg", "FedAvgM", "FedAdam", "MultiKrum"])
def test_api_server_accepts_init_template(dry_run, method, compression):
    text = SeriesTemplate(
        name="chat",
        bucket="federation",
        prefix="chat/",
        model_name="adapter_model.safetensors",
        has_config=True,
        rounds=10,
        clients=3,
        min_clients=3,
        deadline_seconds=3600,
        method=method,
        endpoint="https://s3.eu-central-1.amazonaws.com",
        region="eu-central-1",
        addressing_style="Path",
        compression=compression,
    ).render()
    for variant in (text, re.sub("# (best|retention):", r"\1:", text)):
        response = dry_run(yaml.safe_load(variant))
        assert response["kind"] == "AggregationSeries", response
