"""The store has a region, and the series states none."""

import pytest
from support.access_world import HOUR, series
from support.scripted_server import Reply, refusal, serving

from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.urls import Read, UrlSet
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding.client import Federation, Invitation
from gradsharding.errors import StoreRefused

REGION = "eu-hospital-1"
NEVER = 1 << 33
EMPTY_LISTING = b"<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>"


def empty_store(request):
    if f"%2F{REGION}%2F" not in request.path:
        return refusal("AuthorizationHeaderMalformed", 400, x_amz_bucket_region=REGION)
    if request.method == "PUT":
        return Reply(200, headers={"ETag": '"etag"'})
    return Reply(200, EMPTY_LISTING) if "list-type" in request.path else refusal("NoSuchKey", 404)


@pytest.fixture
def endpoint():
    with serving(empty_store) as (endpoint, _):
        yield endpoint


def test_first_invitation_is_signed_for_the_region_of_the_store(endpoint):
    keys = static("K", "S")
    buckets = [S3Bucket.connect(endpoint, "federation", "us-east-1", keys) for _ in range(3)]
    invitation = MemberServices(series(), *buckets).invite("north", HOUR, False).invitation
    assert f"%2F{REGION}%2F" in invitation.url


def test_invitation_for_another_region_names_the_region(endpoint):
    invitation = Invitation("a", "s", f"{endpoint}/b/latest.json.access/a/.t.json", NEVER)
    with Federation(urls=invitation) as site, pytest.raises(StoreRefused, match=REGION) as raised:
        site.poll()
    assert "credentials" not in str(raised.value)


def test_url_file_for_another_region_names_the_region(endpoint):
    urls = UrlSet("a", NEVER, None, None, (Read("b", "k", f"{endpoint}/b/k"),), ())
    with pytest.raises(StoreRefused, match=f"{REGION}.*new URL file"):
        UrlAccess(urls, "b").head("k")
