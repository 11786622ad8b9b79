"""``retention.updates`` in the operator, with a site of an earlier release."""

from urllib.parse import urlsplit

import pytest
from support.kept_updates_scenario import compare
from support.strict_s3 import AWS, StrictS3

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.xdist_group("members")]


@pytest.fixture
def front(store, proxy_of_session):
    host = urlsplit(proxy_of_session.endpoint).hostname  # pods reach it, and operators allow it
    with StrictS3(store.endpoint, AWS, host=host) as strict:
        yield strict


@pytest.fixture
def federation(store, front):
    made = store.federation(via=front.endpoint)
    yield made
    made.remove()


@pytest.mark.soak  # tests/contract has the same series without a cluster.
def test_pruning_updates_changes_no_model_although_the_operator_is_killed(
    coordinator, front, federation, tmp_path
):
    def forget_series():
        coordinator.namespace.kubectl(
            "delete", "aggseries", coordinator.name, "--cascade=foreground"
        )
        # An operator that has seen an object retries for a while when it is missing.
        coordinator.kill()

    compare(coordinator, front, federation.bucket, tmp_path, forget_series)
