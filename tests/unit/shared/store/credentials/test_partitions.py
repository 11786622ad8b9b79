"""The addresses of AWS's partitions, compared with botocore's. No request is sent."""

import pytest
from botocore.loaders import Loader
from support.aws_identity import clear_aws_environment

from gradsharding._shared.store.credentials import aws_roles
from gradsharding._shared.store.credentials.aws_config import Profile
from gradsharding._shared.store.endpoint import aws_endpoint, in_region, is_aws


@pytest.mark.parametrize("region", ["eu-west-1", "us-gov-west-1", "cn-north-1", "eusc-de-east-1"])
def test_addresses_use_the_domain_of_the_partition(region, monkeypatch, tmp_path):
    partitions = Loader().load_data("partitions")["partitions"]
    (domain,) = (one["outputs"]["dnsSuffix"] for one in partitions if region in one["regions"])
    s3 = f"https://s3.{region}.{domain}"
    assert (aws_endpoint(region), in_region(f"https://s3.xx-old-1.{domain}", region)) == (s3, s3)
    assert (is_aws(s3), is_aws(f"{s3}.example.org")) == (True, False)

    clear_aws_environment(monkeypatch, tmp_path)
    monkeypatch.setenv("AWS_REGION", region)
    sts = aws_roles._custom_endpoint(Profile.select(None), "AWS_WEB_IDENTITY_TOKEN_FILE")
    assert sts == f"https://sts.{region}.{domain}"
