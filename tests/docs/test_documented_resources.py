"""Validate the resources shown in the documentation, in YAML blocks and in shell here-documents."""

import re
from string import Template
from urllib.parse import urlsplit

import pytest
import yaml
from support.doc_pages import PAGES, ROOT

from gradsharding.api.series import parse_series
from gradsharding.api.spec import parse_round

PARSERS = {"AggregationRound": parse_round, "AggregationSeries": parse_series}
VARIABLES = {
    "AWS_ENDPOINT_URL": "http://127.0.0.1:9000",
    "AWS_REGION": "eu-central-1",
    "BUCKET": "federation",
}


def resources(pattern):
    return [
        pytest.param(resource, id=f"{page.relative_to(ROOT)}-{resource['kind']}")
        for page in PAGES
        for match in re.finditer(pattern, page.read_text(), re.DOTALL | re.MULTILINE)
        if "\nkind: Aggregation" in match["body"]
        for resource in yaml.safe_load_all(Template(match["body"]).safe_substitute(VARIABLES))
    ]


YAML_BLOCKS = resources(r"^```yaml\n(?P<body>.*?)^```")
HERE_DOCUMENTS = resources(r"<<'?(?P<end>\w+)'?\n(?P<body>.*?)^(?P=end)$")


@pytest.mark.parametrize("resource", YAML_BLOCKS + HERE_DOCUMENTS)
def test_resource_is_valid(resource):
    PARSERS[resource["kind"]](resource)


@pytest.mark.parametrize("resource", YAML_BLOCKS)
def test_yaml_block_has_a_store_that_works_in_a_cluster(resource):
    store = resource["spec"].get("template", resource["spec"])["store"]
    assert store["credentialsSecretName"]
    assert urlsplit(store["endpoint"]).hostname not in ("127.0.0.1", "localhost")


def test_both_kinds_are_documented():
    assert {one.values[0]["kind"] for one in YAML_BLOCKS + HERE_DOCUMENTS} == PARSERS.keys()


def test_readme_shows_the_sample_round():
    """The README's output of `kubectl get` comes from a run of the sample."""
    (shown,) = [one.values[0] for one in YAML_BLOCKS if one.id == "README.md-AggregationRound"]
    sample = yaml.safe_load((ROOT / "crds/samples/round.yaml").read_text())
    assert parse_round(shown) == parse_round(sample)
