"""Read credentials from Secrets in a round's namespace."""

import base64
import binascii
from collections.abc import Mapping

from gradsharding._shared.store.credentials import Credentials
from gradsharding.api.secrets import AWS_KEYS, missing_key_message, read_credentials
from gradsharding.errors import GradsShardingError, ResourceError, StoreRefused


class SecretUnusable(GradsShardingError):
    """A referenced Secret is missing or invalid. The round resumes once it is fixed."""


class RotatingKeys:
    """Credentials that can be rotated while in use. Requests in flight keep the old ones."""

    def __init__(self) -> None:
        self._current: Credentials | None = None
        self.rotations = 0
        """The number of times that the credentials have changed."""
        self.noise: bytes | None = None
        """The secret that seeds the noise, if the round adds noise."""

    def retrieve(self) -> Credentials:
        """Return the current credentials. Raises StoreRefused before the first ``replace``."""
        if self._current is None:
            raise StoreRefused(
                "The Secret with the credentials has not been read yet.", "NoCredentials"
            )
        return self._current

    def replace(self, name: str, data: Mapping[str, str]) -> None:
        """Load credentials from a Secret's data. Raises SecretUnusable."""

        def read(key: str) -> str | None:
            # As in the AWS tools, an empty AWS_SESSION_TOKEN counts as unset.
            return (_decode(name, data, key) or None) if key in AWS_KEYS else text(name, data, key)

        try:
            credentials = Credentials(*read_credentials(f"Secret {name}", data, read))
        except ResourceError as error:
            raise SecretUnusable(str(error)) from None
        if credentials != self._current:
            self._current = credentials
            self.rotations += 1


def text(name: str, data: Mapping[str, str], key: str) -> str:
    """Decode one value of a Secret. Raises SecretUnusable, whose message omits the value."""
    if key not in data:
        raise SecretUnusable(missing_key_message(f"Secret {name}", key, data))
    value = _decode(name, data, key)
    if not value:
        raise SecretUnusable(f"key {key} of Secret {name} is empty")
    return value


def _decode(name: str, data: Mapping[str, str], key: str) -> str:
    """Decode a value and strip whitespace, such as the newline that ``echo`` appends."""
    try:
        return base64.b64decode(data[key], validate=True).decode().strip()
    except binascii.Error, UnicodeDecodeError, TypeError:
        raise SecretUnusable(
            f"key {key} of Secret {name} is not text: "
            "recreate it with `kubectl create secret generic`"
        ) from None
