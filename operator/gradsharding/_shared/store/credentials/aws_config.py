"""Read profiles, regions and endpoints from the AWS environment variables and shared files."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

from gradsharding.errors import StoreRefused

METADATA_VARIABLE = "GRADSHARDING_INSTANCE_METADATA"
"""Set to ``true`` to allow requests to the EC2 instance metadata service."""

_ROLE_SETTINGS = (
    "role_arn",
    "web_identity_token_file",
    "sso_session",
    "sso_start_url",
    "login_session",
    "credential_process",
)


@dataclass(frozen=True, slots=True)
class Profile:
    """The name and files of an AWS profile. Every method reads the files again.

    ``explicit`` is true if the caller named the profile, which then takes precedence over the
    environment.
    """

    name: str
    explicit: bool
    config_file: str
    credentials_file: str

    @classmethod
    def select(cls, name: str | None) -> Profile:
        """Select the profile ``name``, else that of ``AWS_PROFILE``, else ``default``."""
        return cls(
            name or os.environ.get("AWS_PROFILE") or "default",
            bool(name),
            _path("AWS_CONFIG_FILE", "~/.aws/config"),
            _path("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        )

    def config(self) -> Mapping[str, str]:
        """Return the profile's section of the config file."""
        sections = _read(self.config_file)
        plain = sections.get("default", {}) if self.name == "default" else {}
        return {**plain, **sections.get(f"profile {self.name}", {})}

    def stored(self) -> Mapping[str, str]:
        """Return the profile's section of the credentials file."""
        return _read(self.credentials_file).get(self.name, {})

    def settings(self) -> Mapping[str, str]:
        """Return the profile's settings from both files; the credentials file takes precedence."""
        return {**self.config(), **self.stored()}

    def role_setting(self) -> str | None:
        """Return the name of the setting that configures temporary credentials, if any."""
        settings = self.settings()
        return next((name for name in _ROLE_SETTINGS if settings.get(name)), None)

    def endpoint(self, service: str, *, shared: bool) -> str | None:
        """Return the endpoint configured for a service, if any.

        Args:
            service: The service's key in a ``services`` section, such as ``s3`` or ``sso_oidc``.
            shared: Also use ``AWS_ENDPOINT_URL`` and the profile's ``endpoint_url``.

        Raises:
            StoreRefused: A file or the endpoint is invalid.
        """
        ignore = os.environ.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
        if (ignore or self.settings().get("ignore_configured_endpoint_urls", "")).lower() == "true":
            return None
        variables = [f"AWS_ENDPOINT_URL_{service.upper()}"]
        if shared:
            variables.append("AWS_ENDPOINT_URL")
        for variable in variables:
            if url := os.environ.get(variable):
                return _validated(url, variable)
        settings = self.settings()
        if (name := settings.get("services")) and (url := self._services_endpoint(name, service)):
            return _validated(url, f"[services {name}] of {self.config_file}")
        if shared and (url := settings.get("endpoint_url")):
            return _validated(url, f"endpoint_url of AWS profile {self.name!r}")
        return None

    def _services_endpoint(self, name: str, service: str) -> str | None:
        section = _read(self.config_file).get(f"services {name}")
        if section is None:
            raise StoreRefused(
                f"AWS profile {self.name!r} sets services = {name}, but {self.config_file} has no "
                f"[services {name}] section. Add the section or remove the setting.",
                "InvalidEndpoint",
            )
        for line in section.get(service, "").splitlines():
            key, _, value = line.partition("=")
            if key.strip() == "endpoint_url":
                return value.strip()
        return None


def resolve_region(profile: str | None = None) -> str:
    """Return ``AWS_REGION``, else ``AWS_DEFAULT_REGION``, else the profile's region, else us-east-1.

    Args:
        profile: An AWS profile whose region takes precedence over the environment.

    Raises:
        StoreRefused: An AWS file is invalid.
    """
    selected = Profile.select(profile)
    configured = selected.config().get("region") or selected.stored().get("region")
    variable = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION")
    first, second = (configured, variable) if selected.explicit else (variable, configured)
    return first or second or "us-east-1"


def resolve_endpoint(profile: str | None = None) -> str | None:
    """Return the configured S3 endpoint, or None for AWS S3.

    The order is that of the AWS CLI: ``AWS_ENDPOINT_URL_S3``, ``AWS_ENDPOINT_URL``, the ``s3`` entry
    of the profile's ``services`` section, the profile's ``endpoint_url``. All are ignored if
    ``AWS_IGNORE_CONFIGURED_ENDPOINT_URLS`` or ``ignore_configured_endpoint_urls`` is true.

    Args:
        profile: An AWS profile. Default: ``AWS_PROFILE``, else ``default``.

    Raises:
        StoreRefused: An AWS file or the endpoint is invalid.
    """
    return Profile.select(profile).endpoint("s3", shared=True)


def _path(variable: str, default: str) -> str:
    # Path.expanduser raises for a user without a home directory, which is common in containers.
    return os.path.expanduser(os.environ.get(variable) or default)  # noqa: PTH111


def _validated(url: str, source: str) -> str:
    try:
        parts = urlsplit(url)
        valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        valid = False
    if not valid or "@" in url:  # The value is not shown, because it may contain a password.
        raise StoreRefused(
            f"Invalid endpoint in {source}: expected http(s)://HOST[:PORT].", "InvalidEndpoint"
        )
    return url.rstrip("/")


def _read(file: str) -> dict[str, dict[str, str]]:
    """Parse an AWS file into its sections. A missing file has none."""
    import configparser  # Deferred to keep the import of the client fast.

    parser = configparser.ConfigParser(interpolation=None)  # A secret key may contain "%".
    try:
        parser.read(file)
    except configparser.Error, UnicodeDecodeError:
        raise StoreRefused(
            f"The AWS file {file} cannot be parsed: fix it, or set AWS_ACCESS_KEY_ID, "
            "AWS_SECRET_ACCESS_KEY and AWS_REGION instead.",
            "NoCredentials",
        ) from None
    # The AWS CLI quotes a profile name that contains spaces: [profile 'my lab'].
    return {
        name.replace("'", "").replace('"', ""): dict(parser[name]) for name in parser.sections()
    }
