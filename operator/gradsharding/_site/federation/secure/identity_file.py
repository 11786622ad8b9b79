"""Create and read the file with a site's private key."""

import os
import stat
import sys
from pathlib import Path

from gradsharding._shared.secure.identity import Identity
from gradsharding.errors import GradsShardingError, ResourceError

_MAX_BYTES = 4096


def create_identity(path: str | os.PathLike[str]) -> Identity:
    """Write a new key to a file that only its owner can read.

    Raises:
        ResourceError: The file exists.
        OSError: It cannot be written.
    """
    identity = Identity.generate()
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise ResourceError(
            f"{path} already exists, and a key is never overwritten: choose another file"
        ) from None
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(identity.to_pem())
            file.flush()
            os.fsync(descriptor)
    except OSError:
        Path(path).unlink()  # an incomplete file would block the next attempt
        raise
    return identity


def read_identity(path: str | os.PathLike[str]) -> Identity:
    """Read a key. Raises ResourceError, which never quotes the file's content."""
    try:
        with Path(path).open("rb") as file:
            return Identity.from_pem(file.read(_MAX_BYTES))
    except OSError as error:
        problem = error.strerror
    except GradsShardingError:
        problem = "not an unencrypted Ed25519 private key in PEM format"
    raise ResourceError(
        f"cannot read the identity {path} ({problem}): specify the file that gradsharding keygen "
        "wrote"
    )


def is_readable_by_others(path: Path) -> bool:
    """Check a key file's permissions. Those of Windows do not show in the file's mode."""
    if sys.platform == "win32":
        return False
    found = path.stat()
    if found.st_mode & stat.S_IROTH:
        return True
    # A mounted Secret belongs to root, so a pod's user can read it only through its group.
    is_mounted_secret = found.st_uid == 0 and bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    return bool(found.st_mode & stat.S_IRGRP) and not is_mounted_secret
