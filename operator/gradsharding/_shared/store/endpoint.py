"""Parse and derive the addresses of a store and its buckets."""

import re
from urllib.parse import urlsplit, urlunsplit

from gradsharding.errors import ModelWarning, StoreRefused
from gradsharding.errors.reason import WarningCode

PATH = "Path"
VIRTUAL_HOST = "VirtualHost"
STYLES = (PATH, VIRTUAL_HOST)
"""Addressing styles: the bucket is named in the URL's path or in its host."""

_AWS_HOST = re.compile(
    r"(?P<service>(?:.+\.)?s3(?:-fips)?(?:\.dualstack)?)"
    r"(?:[.-](?P<region>(?:[a-z]{2}|eusc)(?:-[a-z]+)+-[0-9]))?"
    r"\.(?P<domain>amazonaws\.(?:com|com\.cn|eu))"
)
_AWS_DOMAINS = {"cn": "amazonaws.com.cn", "eusc": "amazonaws.eu"}
"""The domains of China and the European Sovereign Cloud, by the first word of a region."""
_VIRTUAL_HOST_ONLY = re.compile(r"s3-accelerate(?:\.dualstack)?\.amazonaws\.com|.*aliyuncs\.com")
_BUCKET = re.compile(r"[a-z0-9][a-z0-9_.:-]{1,61}[a-z0-9]", re.IGNORECASE)
"""More lenient than AWS's rule for new buckets: older buckets and other stores allow these names."""
_REGION = re.compile(r"[a-z0-9](?:[a-z0-9_-]{0,61}[a-z0-9])?", re.IGNORECASE)
_DEFAULT_PORTS = {"http": 80, "https": 443}


def _invalid_endpoint() -> StoreRefused:
    """Build the error for a malformed endpoint. It is not quoted, since it may contain credentials."""
    return StoreRefused(
        "The store's endpoint must be of the form http://host:port or https://host:port, without "
        "a path or credentials.",
        "InvalidEndpoint",
    )


def parse_endpoint(endpoint: str) -> str:
    """Return ``scheme://host[:port]``, without a default port, as the signed Host header has it.

    Raises:
        StoreRefused: The endpoint is not an HTTP or HTTPS URL without a path.
    """
    try:
        parts = urlsplit(endpoint)
        name = parts.hostname
        port = parts.port
    except ValueError:
        raise _invalid_endpoint() from None
    if not name or parts.scheme not in _DEFAULT_PORTS or parts.path not in ("", "/"):
        raise _invalid_endpoint()
    host = f"[{name}]" if ":" in name else name
    suffix = f":{port}" if port and port != _DEFAULT_PORTS[parts.scheme] else ""
    return f"{parts.scheme}://{host}{suffix}"


def origin_of(url: str) -> str:
    """Return a URL's ``scheme://host[:port]``, which holds no secret. Raises StoreRefused."""
    parts = urlsplit(url)
    return parse_endpoint(f"{parts.scheme}://{parts.netloc}")


def round_endpoint(endpoint: str, region: str) -> str:
    """Return the origin of a round's store. An endpoint of AWS S3 is moved to the round's region.

    Raises:
        StoreRefused: The endpoint is more than a scheme, a host and a port.
    """
    if set(endpoint) & set("@?#"):
        raise _invalid_endpoint()
    return in_region(parse_endpoint(endpoint), region)


def region_warnings(endpoint: str | None, region: str) -> tuple[ModelWarning, ...]:
    """Warn if ``round_endpoint`` moves an endpoint of AWS S3 out of the region that it names.

    The fix changes the region and not the endpoint, because only the endpoint is part of a round's
    identity. An invalid endpoint is reported when the store is opened.
    """
    if endpoint is None:
        return ()
    try:
        origin = parse_endpoint(endpoint)
    except StoreRefused:
        return ()
    aws = _AWS_HOST.fullmatch(urlsplit(origin).netloc)
    if aws is None or aws["region"] in (None, region):
        return ()
    message = (
        f"store.endpoint names the region {aws['region']}, but requests go to {region} first, "
        "because store.region takes precedence, even if it is left at its default. Set "
        "store.region to the bucket's region"
    )
    return (ModelWarning(WarningCode.REGION_MISMATCH, message),)


def validate_names(bucket: str, region: str) -> None:
    """Raise StoreRefused unless the bucket name and the region can appear in a signed URL."""
    for kind, name, pattern in (("bucket", bucket, _BUCKET), ("region", region, _REGION)):
        if not pattern.fullmatch(name) or ".." in name:
            raise StoreRefused(
                f"The store's {kind} {name!r} is not a valid {kind} name: check its spelling.",
                "InvalidStore",
            )


def aws_domain(region: str) -> str:
    """Return the domain of the AWS services in a region."""
    return _AWS_DOMAINS.get(region.partition("-")[0], "amazonaws.com")


def aws_endpoint(region: str) -> str:
    """Return the endpoint of AWS S3 in a region."""
    return f"https://s3.{region}.{aws_domain(region)}"


def is_aws(origin: str) -> bool:
    """Check whether an address is AWS S3 or a bucket there, rather than a store hosted on AWS."""
    return _AWS_HOST.fullmatch(urlsplit(origin).hostname or "") is not None


def serves_all_aws_buckets(origin: str) -> bool:
    """Check whether an address is a shared host of AWS S3, rather than that of one bucket."""
    aws = _AWS_HOST.fullmatch(urlsplit(origin).hostname or "")
    return aws is not None and aws["service"].removesuffix(".dualstack") in ("s3", "s3-fips")


def in_region(origin: str, region: str) -> str:
    """Move an endpoint of AWS S3 to a region. Other endpoints are returned unchanged."""
    parts = urlsplit(origin)
    aws = _AWS_HOST.fullmatch(parts.netloc)
    if aws is None:
        return origin
    return f"{parts.scheme}://{aws['service']}.{region}.{aws['domain']}"


def choose_style(origin: str, bucket: str, requested: str | None) -> str:
    """Choose the addressing style of a round's bucket.

    The default is VirtualHost for providers that prefer or require it, and Path for all others. A
    wildcard certificate does not cover a bucket name with dots, so that uses Path over HTTPS.
    """
    if "." in bucket and origin.startswith("https://"):
        return PATH
    host = urlsplit(origin).hostname or ""
    return requested or (
        VIRTUAL_HOST if is_aws(origin) or _VIRTUAL_HOST_ONLY.fullmatch(host) else PATH
    )


def bucket_origin(endpoint: str, bucket: str) -> str:
    """Return the origin of a bucket in the VirtualHost style."""
    parts = urlsplit(endpoint)
    return urlunsplit(parts._replace(netloc=f"{bucket}.{parts.netloc}"))
