"""The Kubernetes Secrets that a resource file contains. No message or ``repr`` shows a value."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import NamedTuple

from gradsharding.errors import ResourceError

KEYS = ("accessKey", "secretKey", "sessionToken", "ca.crt", "noise")
"""The keys that a round reads from its Secrets."""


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

    def get(self, name: str | None, key: str) -> str | None:
        """Return a value, or None if the Secret or key does not exist. Raises ResourceError."""
        value = self._secrets.get(name or "", {}).get(key)
        if value is None:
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
        value = self.get(name, key)
        if value is None:
            raise ResourceError(f"Secret {name} in the resource file has no key {key}: add it")
        return value


NO_SECRETS = FileSecrets()
