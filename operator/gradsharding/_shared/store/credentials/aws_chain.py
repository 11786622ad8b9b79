"""Fetch temporary credentials with botocore's providers. Imported only when a source needs them."""

from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime
from functools import partial
from typing import Any, NoReturn

from botocore import credentials, exceptions, httpsession, utils
from botocore.config import Config

from gradsharding._shared.store.credentials.aws_config import (
    METADATA_VARIABLE,
    Profile,
    resolve_region,
)
from gradsharding._shared.store.credentials.aws_session import (
    RefreshFailed,
    ServiceSession,
    reject_when_expired,
)
from gradsharding.errors import StoreError, StoreRefused, StoreUnreachable

_ATTEMPTS = 3
_TRANSIENT = (
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "IDPCommunicationError",
)
SSO_ERRORS = (exceptions.SSOError, exceptions.TokenRetrievalError)
LOGIN_ERRORS: Any = getattr(exceptions, "LoginError", ())  # absent before `aws login` existed


def fetch(
    profile: Profile, source: str, *, metadata: bool, timeout: tuple[float, float]
) -> tuple[str, str, str | None, datetime | None]:
    """Fetch new credentials. Nothing is cached, so the caller decides when to refresh.

    Args:
        profile: The AWS profile.
        source: Description of the configured source, for error messages.
        metadata: Allow requests to the EC2 instance metadata service.
        timeout: Connect and read timeouts in seconds.

    Returns:
        Access key, secret key, session token and expiration.

    Raises:
        StoreRefused: The source is misconfigured or denied the request.
        StoreUnreachable: The source did not respond.
    """
    try:
        with ExitStack() as cleanup:
            session = _Session(profile, timeout, cleanup)
            found = _chain(session, profile, metadata, timeout).load_credentials()
            if found is None:
                raise StoreUnreachable(
                    f"Cannot get credentials from {source}: the service did not respond or has no "
                    "role. Attach a role, or provide static credentials."
                )
            reject_when_expired(found)
            frozen = found.get_frozen_credentials()
    except StoreError:
        raise
    except Exception as error:  # noqa: BLE001 - botocore lets parser and OS errors through.
        raise translate(error, profile, source) from None
    # botocore has no public accessor for the expiration.
    expiration = getattr(found, "_expiry_time", None)
    if not frozen.access_key or not frozen.secret_key:
        raise StoreRefused(
            f"Cannot get credentials from {source}: it returned an empty key. Check its output.",
            "NoCredentials",
        )
    return frozen.access_key, frozen.secret_key, frozen.token or None, expiration


class _Session(ServiceSession):
    """A session with our timeouts, which never reads instance metadata on its own."""

    def __init__(self, profile: Profile, timeout: tuple[float, float], cleanup: ExitStack) -> None:
        named = profile.name != "default" or profile.settings()
        super().__init__(profile, profile.name if named else None)
        self._cleanup = cleanup
        self._defaults = Config(
            connect_timeout=timeout[0],
            read_timeout=timeout[1],
            retries={"mode": "standard", "total_max_attempts": _ATTEMPTS},
        )
        self.set_config_variable("config_file", profile.config_file)
        self.set_config_variable("credentials_file", profile.credentials_file)
        # A login's client takes the session's region, for which botocore ignores AWS_REGION.
        self.region = resolve_region(profile.name if profile.explicit else None)
        self.set_config_variable("region", self.region)
        # The mode "auto" requests the region from the instance metadata service.
        self.set_config_variable("defaults_mode", "legacy")
        # A client without credentials would otherwise start the default chain, which ends there too.
        self.register_component("credential_provider", credentials.CredentialResolver([]))

    def create_client(self, service_name: str, **options: Any) -> Any:  # type: ignore[override]
        """Create a client with our timeouts, which is closed after the fetch."""
        config = options.get("config")
        options["config"] = self._defaults.merge(config) if config else self._defaults
        client = super().create_client(service_name, **options)
        self._cleanup.callback(client.close)
        return client


class _DisabledMetadata(credentials.CredentialProvider):
    """Reject ``credential_source = Ec2InstanceMetadata`` with an explanation."""

    CANONICAL_NAME = "Ec2InstanceMetadata"

    def load(self) -> NoReturn:
        raise StoreRefused(
            "The AWS profile sets credential_source = Ec2InstanceMetadata, but instance metadata is "
            f"disabled. Set {METADATA_VARIABLE}=true and unset AWS_EC2_METADATA_DISABLED.",
            "NoCredentials",
        )


class _ProfileProviders(credentials.ProfileProviderBuilder):
    """A profile's sources. An expired login must not reach STS, which would deny its role."""

    def providers(self, profile_name: str, disable_env_vars: bool = False) -> list[Any]:
        providers: list[Any] = super().providers(profile_name, disable_env_vars)
        for provider in providers:
            provider.load = partial(_load_unexpired, provider.load)
        return providers


def _load_unexpired(load: Callable[[], Any]) -> Any:
    found = load()
    reject_when_expired(found)
    return found


def _reject_mfa(_prompt: str) -> NoReturn:
    raise StoreRefused(
        "The AWS profile sets mfa_serial, and a background refresh cannot prompt for a code. Use a "
        "second profile with `credential_process = aws configure export-credentials --profile NAME`.",
        "NoCredentials",
    )


def _chain(
    session: _Session, profile: Profile, metadata: bool, timeout: tuple[float, float]
) -> credentials.CredentialResolver:
    """Build the chain; botocore's default one cannot exclude instance metadata from a role's sources."""
    # Link-local services are never proxied.
    direct = httpsession.URLLib3Session(timeout=timeout)  # type: ignore[arg-type]
    fetcher: Any = utils.ContainerMetadataFetcher(direct)
    container = credentials.ContainerProvider(fetcher=fetcher)
    instance = _instance_provider(session, direct) if metadata else _DisabledMetadata()
    builder = _ProfileProviders(session, region_name=session.region)
    if not profile.role_setting():
        providers = [*builder.providers(profile.name), container]
        return credentials.CredentialResolver([*providers, instance] if metadata else providers)
    role = credentials.AssumeRoleProvider(
        load_config=lambda: session.full_config,
        client_creator=session.create_client,
        cache={},
        profile_name=profile.name,
        prompter=_reject_mfa,
        credential_sourcer=credentials.CanonicalNameCredentialSourcer(
            [credentials.EnvProvider(), container, instance]
        ),
        profile_provider_builder=builder,
    )
    return credentials.CredentialResolver(
        [role, *builder.providers(profile.name, disable_env_vars=True)]
    )


def _instance_provider(session: _Session, direct: Any) -> credentials.CredentialProvider:
    settings = (
        "ec2_metadata_service_endpoint",
        "ec2_metadata_service_endpoint_mode",
        "ec2_metadata_v1_disabled",
    )
    fetcher: Any = utils.InstanceMetadataFetcher(
        config={name: session.get_config_variable(name) for name in settings}
    )
    fetcher._session = direct  # The default honors HTTP_PROXY, and botocore has no setting for it.
    return credentials.InstanceMetadataProvider(fetcher)


def translate(error: Exception, profile: Profile, source: str) -> StoreError:
    """Convert an error. Response bodies and process output are omitted: they may hold secrets."""
    transient = False
    if isinstance(error, exceptions.ClientError):
        code = error.response.get("Error", {}).get("Code", "an error")
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        transient = status >= 500 or code in _TRANSIENT
        reason = f"{error.operation_name} returned {code:.60}. "
        reason += "Try again." if transient else "Check the role, its trust policy and your login."
    elif isinstance(error, exceptions.SSLError):
        reason = "the TLS handshake failed. Add the service's CA to AWS_CA_BUNDLE."
    elif isinstance(error, exceptions.ConnectionError | exceptions.HTTPClientError):
        transient = True
        reason = (
            "STS or SSO did not respond. Check the network, HTTPS_PROXY and the region; for a store "
            "with its own STS, set AWS_ENDPOINT_URL_STS."
        )
    elif isinstance(error, RefreshFailed):
        transient = True
        reason = (
            f"{error}. Check the network, HTTPS_PROXY, the region and this machine's clock, or log "
            "in again."
        )
    elif isinstance(error, SSO_ERRORS):
        reason = (
            f"the SSO login is missing or expired. Run `aws sso login --profile {profile.name}`."
        )
    elif isinstance(error, LOGIN_ERRORS):
        reason = (
            f"the login is missing, expired or may not be refreshed ({type(error).__name__}). "
            f"Run `aws login --profile {profile.name}`."
        )
    elif isinstance(error, exceptions.MissingDependencyException):
        reason = "`aws login` profiles need AWS's CRT library. Run `pip install 'botocore[crt]'`."
    elif isinstance(error, exceptions.CredentialRetrievalError):
        provider = error.kwargs.get("provider")
        transient = provider in ("container-role", "Ec2InstanceMetadata")
        reason = {
            "container-role": "the container's credential service returned no credentials. "
            "Check its role and authorization token.",
            "custom-process": "credential_process failed. Run the command yourself to see why.",
        }.get(provider, f"{provider} has no credentials. Check credential_source.")
    elif isinstance(error, exceptions.ConfigParseError):
        reason = "an AWS file cannot be parsed. Check it with `aws configure list`."
    elif isinstance(error, exceptions.BotoCoreError):
        reason = f"{str(error).rstrip('.')}. Check the AWS configuration."
    elif isinstance(error, OSError):
        reason = f"cannot open {error.filename}: {error.strerror}. Check the path."
    else:
        reason = (
            f"the credentials are malformed or already expired ({type(error).__name__}). Check the "
            "source's address and output, and this machine's clock."
        )
    message = f"Cannot get credentials from {source}: {reason}"
    return StoreUnreachable(message) if transient else StoreRefused(message, "NoCredentials")
