"""Check that MinIO denies the uploads with which the holder of a URL could write other keys.

MinIO verifies no signature on some uploads with an unsigned trailer (CVE-2026-41145 and
CVE-2026-40344), and its archive extraction writes keys that the signature does not name.
``docs/policies/minio.json`` denies both kinds of upload, however they are signed. So the check does
not try the flaws: it sends one ordinary, validly signed upload of each kind, and expects a 403.
"""

from gradsharding._shared.store.checks.bench import LIFETIME, Bench, Exposed, Untried, same
from gradsharding._shared.store.checks.site_bench import as_site

_TRAILER_HEADERS = {
    "content-encoding": "aws-chunked",
    "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
    "x-amz-decoded-content-length": "1",
    "x-amz-trailer": "x-amz-checksum-crc32",
}
_TRAILER_BODY = b"1\r\nx\r\n0\r\nx-amz-checksum-crc32:jNwWgw==\r\n\r\n"
"""The byte ``x`` and its CRC-32, as boto3 sends them."""

_EMPTY_TAR = bytes(1024)


def risky_uploads_are_denied(bench: Bench) -> None:
    """Other stores pass at once: they may accept such uploads, because they verify them."""
    if not _is_minio(bench):
        return
    # A 403 proves nothing if the store rejects every request that is signed in this way.
    site = as_site(bench)
    if site is not bench and _status(site, b"x", {}) == 200:
        bench = site
    else:
        same("the status of an ordinary upload", _status(bench, b"x", {}), 200)

    status = _status(bench, _TRAILER_BODY, _TRAILER_HEADERS)
    _require_denial("MinIO's status for an upload with an unsigned trailer", status)

    extraction = {
        "x-amz-meta-snowball-auto-extract": "true",
        "x-amz-meta-minio-snowball-prefix": bench.prefix,
    }
    status = _status(bench, _EMPTY_TAR, extraction)
    _require_denial("MinIO's status for an archive to extract", status)


def _require_denial(what: str, status: int) -> None:
    if status == 200:
        raise Exposed(f"{what} is 200, not 403")
    same(what, status, 403)


def _is_minio(bench: Bench) -> bool:
    missing = f"{bench.prefix}missing"
    response = bench.request("GET", bench.bucket.presign_get(missing, None, LIFETIME))
    if response.headers.get("Server", "").startswith("MinIO"):
        return True
    if bench.authorize is None:
        return False
    # Proxies often replace the Server header, but forward the one that MinIO adds to a failed HEAD.
    url, headers = bench.authorize("HEAD", missing, {})
    return "x-minio-error-code" in bench.request("HEAD", url, headers=headers).headers


def _status(bench: Bench, body: bytes, headers: dict[str, str]) -> int:
    """Upload with an Authorization header, and return the status."""
    if bench.authorize is None:
        raise Untried("this connection cannot sign headers")
    url, signed = bench.authorize("PUT", f"{bench.prefix}x", headers)
    return bench.request("PUT", url, body, signed).status
