"""An endpoint of AWS S3 in another region than ``store.region`` causes a warning, and no more."""

import pytest
import yaml
from support.round_kit import manifest, tensors, upload
from support.series_kit import series

from gradsharding._shared.store.endpoint import region_warnings
from gradsharding._tools.session.resources import read_resource
from gradsharding.api.spec import parse_round
from gradsharding.errors import ModelWarning

FRANKFURT = "https://s3.eu-central-1.amazonaws.com"


@pytest.mark.parametrize(
    ("endpoint", "named"),
    [
        (FRANKFURT, "eu-central-1"),
        ("https://S3.dualstack.eu-west-1.amazonaws.com:443/", "eu-west-1"),
        ("https://s3-us-west-2.amazonaws.com", "us-west-2"),
        ("https://s3.cn-north-1.amazonaws.com.cn", "cn-north-1"),
    ],
)
def test_warning_names_both_regions(endpoint, named):
    (warning,) = region_warnings(endpoint, "us-east-1")
    assert warning.code == "RegionMismatch"
    assert named in warning.message
    assert "us-east-1" in warning.message


@pytest.mark.parametrize(
    "endpoint",
    [
        None,
        FRANKFURT,
        "https://s3.amazonaws.com",
        "https://s3.us-west-1.wasabisys.com",
        "https://store.us-west-1.elb.amazonaws.com",
        "http://[invalid",
    ],
)
def test_other_endpoints_cause_no_warning(endpoint):
    assert region_warnings(endpoint, "eu-central-1") == ()


def test_series_warns():
    with pytest.warns(ModelWarning) as caught:
        read_resource(series(template={"store": {"endpoint": FRANKFURT}}))
    assert [record.message.code for record in caught] == ["RegionMismatch"]


def test_neither_the_warning_nor_its_fix_changes_the_identity():
    with pytest.warns(ModelWarning):
        mismatched = read_resource(manifest(store_endpoint=FRANKFURT))
    fixed = read_resource(manifest(store_endpoint=FRANKFURT, store_region="eu-central-1"))
    assert mismatched == parse_round(manifest(store_endpoint=FRANKFURT))
    assert mismatched.digest() == fixed.digest()


def test_commands_print_the_warning_once(bucket, command, tmp_path):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    file = tmp_path / "round.yaml"
    file.write_text(yaml.safe_dump(manifest(store_endpoint=FRANKFURT)))
    for name, *options in (["plan"], ["run", "--no-wait"], ["verify"]):
        status, _, err = command(name, str(file), "--json", *options)
        assert (status, err.count("warning: RegionMismatch: ")) == (0, 1), err
