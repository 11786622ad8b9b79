"""Compare signatures with minio-py and with the example in AWS's documentation."""

from datetime import UTC, datetime, timedelta
from urllib.parse import parse_qs, urlsplit

from minio import Minio
from minio.credentials import Credentials as MinioCredentials
from minio.signer import sign_v4_s3

from gradsharding._shared.store.credentials import Credentials
from gradsharding._shared.store.s3.signing import UnsignedRequest, authorize, presign

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def signature(url):
    return parse_qs(urlsplit(url).query)["X-Amz-Signature"]


def test_signature_matches_aws_example():
    url = presign(
        UnsignedRequest("GET", "https://examplebucket.s3.amazonaws.com", "/test.txt", {}, {}),
        Credentials("AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"),
        "us-east-1",
        datetime(2013, 5, 24, tzinfo=UTC),
        timedelta(seconds=86400),
    )
    assert signature(url) == ["aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404"]


def test_encoded_keys_and_session_tokens_match_minio():
    key = "a b+c%2Fä/€~(x)!*'.npy"
    minio = Minio("s3.example:9000", "access", "secret", "to/ken=", region="eu-1")
    theirs = minio.get_presigned_url(
        "PUT",
        "bucket",
        key,
        expires=timedelta(seconds=90),
        request_date=NOW,
        extra_query_params={"partNumber": "2", "uploadId": "x/y=="},
    )
    ours = presign(
        UnsignedRequest(
            "PUT",
            "https://s3.example:9000",
            f"/bucket/{key}",
            {"partNumber": "2", "uploadId": "x/y=="},
            {},
        ),
        Credentials("access", "secret", "to/ken="),
        "eu-1",
        NOW,
        timedelta(seconds=90),
    )
    assert signature(ours) == signature(theirs)


def test_authorization_header_matches_minio():
    payload = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
    request = UnsignedRequest(
        "PUT", "https://s3.example:9000", "/bucket/a b+ä", {}, {"x-amz-content-sha256": payload}
    )
    url, headers = authorize(request, Credentials("access", "secret", "to/ken="), "eu-1", NOW)
    ours = headers.pop("authorization")
    theirs = sign_v4_s3(
        method="PUT",
        url=urlsplit(url),
        region="eu-1",
        headers={"Host": "s3.example:9000", **headers},
        credentials=MinioCredentials("access", "secret"),
        content_sha256=payload,
        date=NOW,
    )
    assert ours == theirs["Authorization"]
    assert url == "https://s3.example:9000/bucket/a%20b%2B%C3%A4"
    assert headers["x-amz-security-token"] == "to/ken="


def test_repr_hides_secrets():
    assert "secret" not in repr(Credentials("access", "secret", "secret-token"))
