"""The addressing style that ``init`` writes if the user names none."""

import pytest

from gradsharding._shared.store.endpoint import choose_style
from gradsharding._tools.setup.new_series import default_style
from gradsharding.api.series import load_series
from gradsharding.api.series_template import SeriesTemplate

AWS = "https://s3.eu-west-1.amazonaws.com"


def resource_file(origin, bucket, style):
    template = SeriesTemplate(
        name="digits",
        bucket=bucket,
        prefix="digits/",
        rounds=3,
        deadline_seconds=60,
        method="FedAvg",
        model_name="model.safetensors",
        clients=2,
        min_clients=2,
        endpoint=origin,
        region="eu-west-1",
        addressing_style=style,
    )
    return template.render()


@pytest.mark.parametrize(
    ("origin", "bucket", "expected"),
    [
        (AWS, "federation", "VirtualHost"),
        (AWS, "with.dots", "Path"),
        ("https://store.example", "federation", "Path"),
        ("https://minio.eu-west-1.elb.amazonaws.com", "federation", "Path"),
    ],
)
def test_rounds_use_the_host_of_the_bucket_only_on_imitated_aws(origin, bucket, expected):
    style = default_style(origin, bucket)
    series = load_series(resource_file(origin, bucket, style), "series.yaml")
    store = series.round(1, None).store
    assert choose_style(origin, bucket, store.addressing_style) == expected
