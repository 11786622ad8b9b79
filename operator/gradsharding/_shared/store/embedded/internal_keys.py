"""Close the server's internal ports to other users of the machine, and to web pages.

Only the S3 port checks the access keys. The volume server's HTTP port takes signed tokens instead,
and the gRPC ports a client certificate: ``weed scaffold -config=security`` describes the settings.
"""

import secrets
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

_FILE = "internal.pem"


def new_internal_keys(directory: Path) -> dict[str, str]:
    """Create keys for one start, and return the variables that make the server require them."""
    file = directory / _FILE
    file.touch()
    file.chmod(0o600)
    file.write_bytes(_key_and_certificate())
    variables = {"WEED_GRPC_CA": str(file)}
    for component in ("MASTER", "VOLUME", "FILER", "S3", "CLIENT"):
        variables[f"WEED_GRPC_{component}_CERT"] = str(file)
        variables[f"WEED_GRPC_{component}_KEY"] = str(file)
    for purpose in ("SIGNING", "SIGNING_READ", "FILER_SIGNING", "FILER_SIGNING_READ"):
        variables[f"WEED_JWT_{purpose}_KEY"] = secrets.token_hex(32)
        # Tokens stay inside the server, and would expire while the machine sleeps.
        variables[f"WEED_JWT_{purpose}_EXPIRES_AFTER_SECONDS"] = "0"
    return variables


def _key_and_certificate() -> bytes:
    """Create a self-signed certificate that is valid whatever the clock says."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=gradsharding")
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(1970, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 1, 1, tzinfo=UTC),
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return private + builder.sign(key, hashes.SHA256()).public_bytes(pem)
