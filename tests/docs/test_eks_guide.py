"""The EKS guide's settings fit the sample and the site chart."""

import re
import shutil
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml
from minio import Minio

from gradsharding.api.spec import parse_round

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/guides/eks.md").read_text()


def guides_store():
    (block,) = re.findall(r"```text\n(  store:.*?)```", GUIDE, re.DOTALL)
    return yaml.safe_load(block)["store"]


@pytest.mark.skipif(not shutil.which("kubectl"), reason="needs kubectl")
def test_sample_builds_with_the_guides_store(tmp_path):
    folder = shutil.copytree(ROOT / "crds/samples", tmp_path / "samples")
    resource = yaml.safe_load((folder / "round.yaml").read_text())
    resource["spec"]["store"] = guides_store()
    (folder / "round.yaml").write_text(yaml.safe_dump(resource))

    rendered = subprocess.check_output(["kubectl", "kustomize", folder], text=True)

    objects = {found["kind"]: found for found in yaml.safe_load_all(rendered)}
    store = parse_round(objects["AggregationRound"]).store
    (container,) = objects["Job"]["spec"]["template"]["spec"]["containers"]
    variables = {entry["name"]: entry.get("value") for entry in container["env"]}
    assert variables["S3_ENDPOINT"] == store.endpoint
    assert objects["Secret"]["metadata"]["name"] == guides_store()["credentialsSecretName"]


def test_job_finds_the_region_in_the_endpoint():
    """Otherwise it would ask the bucket, which the stack's policy does not allow."""
    store = guides_store()
    client = Minio(urlsplit(store["endpoint"]).netloc, "key", "secret")
    assert client._base_url.region == store["region"]


def test_jobs_user_gets_a_policy_of_the_stack():
    (suffix,) = re.findall(r"attach-user-policy .*policy/gradsharding-reducer(-\w+)", GUIDE)
    stack = (ROOT / "docs/lambda/stack.yaml").read_text()
    assert f"ManagedPolicyName: !Sub ${{FunctionName}}{suffix}\n" in stack


def test_site_chart_has_the_storage_class_setting():
    (section, name) = re.search(r"site chart's `(\w+)\.(\w+)`", GUIDE).groups()
    values = yaml.safe_load((ROOT / "helm/gradsharding-site/values.yaml").read_text())
    assert name in values[section]
