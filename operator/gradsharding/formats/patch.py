"""Describe the model that a patch produces. ``docs/reference/formats.md`` has the format."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, NamedTuple

from gradsharding.errors import UpdateError
from gradsharding.formats.json_text import read_object

if TYPE_CHECKING:
    from collections.abc import Mapping

PATCH = "gradsharding.patch"
"""Metadata key of the description."""

VERSION = 1

_PREFIX = 8


class PatchTarget(NamedTuple):
    """The key and ETag of the model that a patch applies to, and the new model's whole header."""

    base_key: str
    base_etag: str
    header: bytes


def describe(target: PatchTarget) -> dict[str, str]:
    """Return the metadata of a patch. The header must be ASCII, as those of outputs are."""
    document = {
        "version": VERSION,
        "base": {"key": target.base_key, "etag": target.base_etag},
        "header": target.header[_PREFIX:].decode("ascii"),
    }
    return {PATCH: json.dumps(document, separators=(",", ":"))}


def patch_target(metadata: Mapping[str, str]) -> PatchTarget:
    """Parse the metadata of a patch. Raises UpdateError."""
    if PATCH not in metadata:
        raise UpdateError(f"the file is not a patch: its __metadata__ has no {PATCH}")
    document = read_object(metadata[PATCH].encode(), f"value of {PATCH}")
    version = document.get("version")
    if type(version) is not int or version != VERSION:
        raise UpdateError(
            f"{PATCH} has version {version!r:.20}, but this release reads version {VERSION}: "
            "upgrade gradsharding"
        )
    match document:
        case {"base": {"key": str(key), "etag": str(etag)}, "header": str(text)} if text.isascii():
            return PatchTarget(key, etag, len(text).to_bytes(_PREFIX, "little") + text.encode())
    raise UpdateError(f"invalid {PATCH}: expected the base's key and etag, and an ASCII header")
