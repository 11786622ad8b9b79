"""Open boto3's credential chain for Lambda requests, and explain its failures."""

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import boto3
from botocore import exceptions as aws

from gradsharding._coordinator.platforms.aws_lambda.errors import (
    CredentialsFailed,
    credentials_reason,
)
from gradsharding._shared.store.credentials.aws_chain import translate
from gradsharding._shared.store.credentials.aws_config import Profile
from gradsharding._shared.store.credentials.aws_session import ServiceSession, reject_when_expired
from gradsharding.errors import StoreError, StoreUnreachable


def open_session(region: str | None, profile: str | None) -> boto3.Session:
    """Select the credentials. Raises botocore's exceptions, including CredentialsFailed.

    Requests raise CredentialsFailed too, because roles are assumed and refreshed when signing.
    """
    selected = Profile.select(profile or os.environ.get("AWS_DEFAULT_PROFILE"))
    with _explained(selected):
        session = boto3.Session(
            botocore_session=ServiceSession(selected),
            profile_name=profile,
            region_name=region or os.environ.get("AWS_REGION"),
        )
        found: Any = session.get_credentials()
    if found is not None:
        reject_when_expired(found)
        found.get_frozen_credentials = _explained(selected)(found.get_frozen_credentials)
    return session


@contextlib.contextmanager
def _explained(profile: Profile) -> Iterator[None]:
    """Mark the errors of credential sources, which would otherwise pass for errors of Lambda."""
    try:
        yield
    except aws.ProfileNotFound, aws.PartialCredentialsError, aws.NoRegionError:
        raise  # map_client_error explains these
    except Exception as error:  # noqa: BLE001 - botocore lets parser and OS errors through.
        is_default = profile.name == "default"
        source = "the default AWS chain" if is_default else f"AWS profile {profile.name!r}"
        found = error if isinstance(error, StoreError) else translate(error, profile, source)
        reason = None if isinstance(found, StoreUnreachable) else credentials_reason(error)
        raise CredentialsFailed(message=str(found), reason=reason) from None
