"""Distinguish clients whose files or folders have the same name, such as ``a/final`` and ``b/final``.

A key that is named after its source does not identify a client. Its object therefore records a hash
of the machine and path that it came from. The hash is not part of the content, so it never affects
resuming or ETags.
"""

from __future__ import annotations

import hashlib
import os
import socket
from typing import TYPE_CHECKING

from gradsharding.errors import ModelWarning
from gradsharding.reason import WarningCode

if TYPE_CHECKING:
    from pathlib import Path

    from gradsharding.store.response import Response

ORIGIN_HEADER = "x-amz-meta-gradsharding-origin"


def origin_of(source: Path, key: str) -> str | None:
    """Hash the machine and path of a source, or return None if the key is not named after it."""
    path = os.path.abspath(source)  # noqa: PTH100 - keep a symlink's own name
    name = os.path.basename(path)  # noqa: PTH119
    if key.rstrip("/").rpartition("/")[2].partition(".")[0] != name.partition(".")[0]:
        return None
    return hashlib.sha256(os.fsencode(f"{socket.gethostname()}\0{source.resolve()}")).hexdigest()[
        :16
    ]


def has_other_origin(stored: Response | None, origin: str | None) -> bool:
    """Check whether an object is known to come from another machine or path."""
    if stored is None or origin is None:
        return False
    return stored.headers.get(ORIGIN_HEADER, origin) != origin


def distinct_name_advice(key: str) -> str:
    """Describe how to avoid a collision on the key of a file or folder."""
    example = f"{key[: key.rfind('/') + 1]}CLIENT"
    suffix = next((one for one in (".safetensors", ".npy") if key.endswith(one)), "")
    return f"give each client its own name in the key, as in {example + suffix!r}"


def collision_warning(key: str) -> ModelWarning:
    """Build the warning for a key that already held, or was overwritten with, this update."""
    return ModelWarning(
        WarningCode.NAME_COLLISION,
        f"{key!r} was already uploaded from another path or machine. If that was another client, "
        f"a round counts only one of the two: {distinct_name_advice(key)}.",
    )
