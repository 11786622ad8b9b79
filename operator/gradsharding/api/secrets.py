"""The keys of a round's Secrets, and the Secrets that a resource file contains.

No message or ``repr`` shows a value.
"""

import base64
import re
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import NamedTuple

from gradsharding._shared.text import and_more
from gradsharding.errors import ResourceError

MAX_LISTED_KEYS = 10
MAX_KEY_CHARACTERS = 40


class CredentialKeys(NamedTuple):
    """The names of the keys that hold one set of credentials."""

    access: str
    secret: str
    token: str


OWN_KEYS = CredentialKeys("accessKey", "secretKey", "sessionToken")
AWS_KEYS = CredentialKeys("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")

_REMEDIES = {
    "ca.crt": "add the PEM certificates of the store's CA as ca.crt",
    "noise": "add a random value as noise, for example from `openssl rand -hex 32`",
}
_CREDENTIALS_REMEDY = (
    "provide either accessKey and secretKey, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
)


def missing_key_message(secret: str, key: str, present: Collection[str]) -> str:
    """Report a missing key with the names of the existing ones. ``secret`` is "Secret NAME"."""
    # A typo in YAML, such as a missing space after the colon, makes a value part of a name.
    valid = sorted(name for name in present if re.fullmatch(r"[-._a-zA-Z0-9]+", name))
    names = [
        name if len(name) <= MAX_KEY_CHARACTERS else f"{name[:MAX_KEY_CHARACTERS]}..."
        for name in valid[:MAX_LISTED_KEYS]
    ]
    if len(valid) > MAX_LISTED_KEYS:
        names.append(and_more(len(valid) - MAX_LISTED_KEYS, joiner=""))
    if len(present) > len(valid):
        names.append(f"{len(present) - len(valid)} with an invalid name")
    found = f"its keys: {', '.join(names)}" if names else "it has no keys"
    return f"{secret} has no key {key} ({found}): {_REMEDIES.get(key, _CREDENTIALS_REMEDY)}"


def read_credentials(
    secret: str, present: Collection[str], read: Callable[[str], str | None]
) -> tuple[str, str, str | None]:
    """Read the access key, secret key and session token, all from one set of key names.

    OWN_KEYS take precedence if both sets are complete.

    Args:
        secret: "Secret NAME", for messages.
        present: The names of the Secret's keys.
        read: Returns an existing key's value without surrounding whitespace, or None if empty.

    Raises:
        ResourceError: A key is missing, or its value cannot be a credential.
    """
    keys = max(
        (OWN_KEYS, AWS_KEYS),
        key=lambda key_names: (key_names.access in present) + (key_names.secret in present),
    )
    access, password = (_required(secret, key, present, read) for key in (keys.access, keys.secret))
    token = read(keys.token) if keys.token in present else None
    for key, value in zip(keys, (access, password, token), strict=True):
        if value and not value.isprintable():
            raise ResourceError(
                f"key {key} of {secret} contains a line break or control character: "
                "store only the value itself, not a whole file"
            )
    if all(re.fullmatch(r"""(["']).+\1""", value) for value in (access, password)):
        raise ResourceError(
            f"keys {keys.access} and {keys.secret} of {secret} are enclosed in quotes, which "
            "`kubectl create secret --from-env-file` keeps: remove the quotes"
        )
    return access, password, token


def _required(
    secret: str, key: str, present: Collection[str], read: Callable[[str], str | None]
) -> str:
    if key not in present:
        raise ResourceError(missing_key_message(secret, key, present))
    value = read(key)
    if not value:
        raise ResourceError(f"key {key} of {secret} is empty")
    return value


class SecretValue(NamedTuple):
    """A value as written in ``stringData``, or in ``data`` if it is base64-encoded."""

    text: object
    is_encoded: bool


class FileSecrets:
    """Secrets by name. A value is decoded when it is used, so an unused one may be invalid."""

    def __init__(self, secrets: Mapping[str, Mapping[str, SecretValue]] | None = None) -> None:
        self._secrets = secrets or {}

    def __contains__(self, name: object) -> bool:
        return name in self._secrets

    def __len__(self) -> int:
        return len(self._secrets)

    def matches(self, other: FileSecrets) -> bool:
        """Return whether both hold the same Secrets with the same values."""
        return self._secrets == other._secrets

    def get(self, name: str | None, key: str) -> str | None:
        """Return a value, or None if the Secret or key does not exist. Raises ResourceError."""
        value = self._secrets.get(name or "", {}).get(key)
        if value is None or value.text is None:
            return None
        where = f"key {key} of Secret {name} in the resource file"
        if not isinstance(value.text, str):
            raise ResourceError(f"{where} must be a string")
        text = value.text
        if value.is_encoded:
            try:
                text = base64.b64decode("".join(text.split()), validate=True).decode()
            except ValueError:
                raise ResourceError(
                    f"{where} is not base64-encoded text: encode it, or move it from data to "
                    "stringData"
                ) from None
        return text.strip() or None

    def require(self, name: str, key: str) -> str:
        """Return a value of a Secret that the file contains. Raises ResourceError."""
        secret = f"Secret {name} in the resource file"
        return _required(secret, key, self._secrets[name], partial(self.get, name))

    def credentials(self, name: str) -> tuple[str, str, str | None]:
        """Return the access key, secret key and session token of a Secret that the file contains.

        Raises ResourceError.
        """
        secret = f"Secret {name} in the resource file"
        return read_credentials(secret, self._secrets[name], partial(self.get, name))


NO_SECRETS = FileSecrets()
