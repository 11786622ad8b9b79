"""Install both CRDs and create a namespace for the tests that use a real API server."""

import json

import pytest
from crd.place import NAMESPACE
from support.cluster import Api, install_crds, kubectl, require_test_cluster

PLURALS = {"AggregationRound": "aggregationrounds", "AggregationSeries": "aggregationseries"}


@pytest.fixture(scope="session", autouse=True)
def namespace():
    require_test_cluster()
    install_crds()
    kubectl("create", "namespace", NAMESPACE)
    yield NAMESPACE
    kubectl("delete", "namespace", NAMESPACE, "--wait=false")


@pytest.fixture(scope="session")
def dry_run(namespace):
    """Send the request of ``kubectl create --dry-run=server`` without a process per document.

    Returns the stored object, or the Status of a rejection.
    """
    api = Api()

    def create(document):
        path = f"apis/{document['apiVersion']}/namespaces/{namespace}/{PLURALS[document['kind']]}"
        body = json.dumps(json.loads(json.dumps(document), parse_float=kubectl_number))
        status, text = api.request("POST", f"{path}?dryRun=All&fieldValidation=Strict", body)
        assert status in (201, 400, 422), text
        return json.loads(text)

    yield create
    api.close()


def kubectl_number(text):
    """Parse a float as kubectl sends it: 8.0 becomes 8."""
    number = float(text)
    return int(number) if number.is_integer() else number
