"""A site's long-term Ed25519 key."""

import base64
import json

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from gradsharding._shared.secure.roster import KEY_PREFIX, strip_pasted
from gradsharding.errors import ResourceError


class Identity:
    """A private signing key. ``public_key`` is the text that goes into the roster."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.public_key = (
            KEY_PREFIX + base64.b64encode(key.public_key().public_bytes_raw()).decode()
        )

    def __repr__(self) -> str:
        return f"Identity({self.public_key})"

    @staticmethod
    def generate() -> Identity:
        """Create a random identity."""
        return Identity(Ed25519PrivateKey.generate())

    @staticmethod
    def from_pem(pem: bytes) -> Identity:
        """Parse the result of ``to_pem``. Raises ResourceError, which never quotes the input."""
        try:
            key = serialization.load_pem_private_key(_as_written(pem), password=None)
        except ValueError, TypeError, UnsupportedAlgorithm:
            key = None
        if not isinstance(key, Ed25519PrivateKey):
            raise ResourceError(
                "the identity is not an unencrypted Ed25519 private key in PEM format: use the "
                "file that `gradsharding keygen` wrote"
            )
        return Identity(key)

    def to_pem(self) -> bytes:
        """Return the private key as unencrypted PKCS #8."""
        encoding = serialization.Encoding.PEM
        form = serialization.PrivateFormat.PKCS8
        return self._key.private_bytes(encoding, form, serialization.NoEncryption())

    def sign(self, text: bytes) -> bytes:
        """Return the 64-byte signature of a text."""
        return self._key.sign(text)


def is_signed(public_key: str, signature: bytes, text: bytes) -> bool:
    """Check a signature against a public key of the roster."""
    raw = base64.b64decode(public_key.removeprefix(KEY_PREFIX))
    try:
        Ed25519PublicKey.from_public_bytes(raw).verify(signature, text)
    except InvalidSignature:
        return False
    return True


def _as_written(pem: bytes) -> bytes:
    """Undo what an editor or a shell does to a key file."""
    text = pem.decode(json.detect_encoding(pem), errors="replace")
    lines = map(strip_pasted, text.splitlines())
    return "\n".join(line for line in lines if line).encode()
