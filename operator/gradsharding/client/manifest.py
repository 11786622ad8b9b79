"""Read the parts of a round's manifest that clients use."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, NamedTuple

from gradsharding.errors import StoreRefused
from gradsharding.formats.config_names import is_config_path
from gradsharding.reason import WarningCode

if TYPE_CHECKING:
    from gradsharding.client.access import Access


class StoredPatch(NamedTuple):
    """The patch that turns a round's base into its output."""

    key: str
    etag: str
    bytes: int


def read_manifest(store: Access, key: str) -> dict[str, Any] | None:
    """Read the manifest of a round's output. Returns None if it is missing or unreadable."""
    name = f"{key}.manifest.json"
    try:
        response = store.ask(f"read {name!r}", "GET", name, accept=(200, 404))
    except StoreRefused as error:
        if error.code != "AccessDenied":
            raise
        return None
    if response.status == 404:
        if response.code == "NoSuchBucket":
            store.head(key)
        return None
    try:
        document = json.loads(response.body)
        parts = [(int(part["bytes"]), str(part["sha256"])) for part in document["parts"]]
        output = {"etag": str(document["output"]["etag"])}
        config = [name for name in document.get("config", ()) if is_config_path(name)]
        not_copied = [
            str(row["message"])
            for row in document.get("warnings", ())
            if row["code"] == WarningCode.CONFIG_LEFT_OUT
        ]
        left_out = {
            str(row["key"]): str(row["reason"])
            for name in ("rejected", "excluded", "surplus", "unchosen")
            for row in document.get(name, ())
        }
        participants = {
            str(row["key"]): row.get("etag") for row in document.get("participants", ())
        }
        base = document.get("base")
        base = None if base is None else (_key(base), str(base["etag"]))
        patch = _patch(document.get("patch"))
        files = {
            str(row["key"]): parts[row["parts"][0] - 1 : row["parts"][1]]
            for row in document.get("files", ())
        }
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError):
        return None
    return {
        "parts": parts,
        "output": output,
        "files": files,
        "config": config,
        "not_copied": not_copied,
        "left_out": left_out,
        "participants": participants,
        "base": base,
        "patch": patch,
    }


def _patch(row: Any) -> StoredPatch | None:
    """Parse a patch's row. Returns None if the object could not be requested with it."""
    match row:
        case {"etag": str(etag), "bytes": int(size)} if etag.isascii() and etag.isprintable():
            return StoredPatch(_key(row), etag, size) if size > 0 else None
    return None


def _key(row: Any) -> str:
    key: str = row["key"]
    key.encode()  # raises unless it is text that a URL can hold
    return key
