"""Select the source of temporary AWS credentials. botocore and minio are imported on first use."""

from __future__ import annotations

import os
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

from gradsharding._shared.store.credentials.aws_config import METADATA_VARIABLE
from gradsharding._shared.store.endpoint import aws_domain
from gradsharding.errors import StoreRefused, StoreUnreachable

if TYPE_CHECKING:
    from collections.abc import Callable

    from urllib3 import Timeout

    from gradsharding._shared.store.credentials.aws_config import Profile

Issued = tuple[str, str, str | None, datetime | None]
"""Access key, secret key, session token and expiration."""

_WEB_IDENTITY = "AWS_WEB_IDENTITY_TOKEN_FILE"
_VARIABLES = (
    _WEB_IDENTITY,
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)
_INSTANCE = "the EC2 instance role"
_RESTART_POD = " On EKS, restart the pod after you assign its role, because only new pods get it."
"""A pod that is older than its role knows nothing of it, and falls back to the instance role."""
_CONNECT_SECONDS = 2
_READ_SECONDS = 10


def find(profile: Profile, *, iam: bool, timeout: Timeout | None) -> Callable[[], Issued] | None:
    """Return a function that fetches temporary credentials, or None if no source is configured.

    Raises:
        StoreRefused: The source needs botocore, which is not installed.
    """
    metadata = iam or os.environ.get(METADATA_VARIABLE, "").lower() in ("1", "true")
    if os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        metadata = False
    if setting := profile.role_setting():
        source = f"{setting} of AWS profile {profile.name!r}"
    elif profile.explicit:
        return None
    elif variable := next((name for name in _VARIABLES if os.environ.get(name)), None):
        source = variable
    elif metadata:
        source = _INSTANCE
    else:
        return None

    from importlib.util import find_spec

    from urllib3 import Timeout

    timeout = timeout or Timeout(connect=_CONNECT_SECONDS, read=_READ_SECONDS)
    has_botocore = find_spec("botocore") is not None
    # The operator's own role (iam) does not depend on the installed extras or on HTTPS_PROXY.
    if not setting and (iam or not has_botocore) and find_spec("minio"):
        return partial(_fetch_with_minio, source, _custom_endpoint(profile, source), timeout)
    if has_botocore:
        from gradsharding._shared.store.credentials.aws_chain import fetch

        seconds = (_seconds(timeout.connect_timeout), _seconds(timeout.read_timeout))
        return partial(fetch, profile, source, metadata=metadata, timeout=seconds)
    package = "'botocore[crt]'" if setting == "login_session" else "botocore"
    raise StoreRefused(
        f"Credentials from {source} require botocore. Run `pip install {package}`, or set "
        "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.",
        "NoCredentials",
    )


def _seconds(limit: object) -> float:
    return limit if isinstance(limit, int | float) else _READ_SECONDS


def _custom_endpoint(profile: Profile, source: str) -> str | None:
    if source == _WEB_IDENTITY:
        # minio derives the same address, but does not know the domain of every partition.
        region = os.environ.get("AWS_REGION")
        regional = f"https://sts.{region}.{aws_domain(region)}" if region else None
        return profile.endpoint("sts", shared=False) or regional
    if source == _INSTANCE:
        url = os.environ.get("AWS_EC2_METADATA_SERVICE_ENDPOINT")
        return (url or profile.settings().get("ec2_metadata_service_endpoint", "")).rstrip("/")
    return None


def _fetch_with_minio(source: str, endpoint: str | None, timeout: Timeout) -> Issued:
    """Fetch the web identity, container or instance role of an installation without botocore."""
    import urllib3
    from minio.credentials.providers import IamAwsProvider

    hint = _RESTART_POD if source == _INSTANCE else ""
    try:
        with urllib3.PoolManager(timeout=timeout, retries=False) as pool:
            # A new provider has no cache; minio's would refresh only seconds before the expiration.
            found = IamAwsProvider(custom_endpoint=endpoint, http_client=pool).retrieve()
    except urllib3.exceptions.HTTPError:
        raise StoreUnreachable(
            f"Cannot get credentials from {source}: the service did not respond. Check the network "
            f"and the role, or provide static credentials.{hint}"
        ) from None
    except ValueError, LookupError, OSError, SyntaxError, AttributeError, TypeError:
        # minio's messages can contain the request URL, which holds the web identity token.
        raise StoreRefused(
            f"Cannot get credentials from {source}: the token is unreadable, the request was denied "
            f"or the response is invalid. Check the role and its trust policy.{hint}",
            "NoCredentials",
        ) from None
    expiration = found.expiration and found.expiration.replace(tzinfo=UTC)  # minio's is naive UTC.
    return found.access_key, found.secret_key, found.session_token, expiration
